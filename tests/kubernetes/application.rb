# An application with sessions: application.rb FIRST_LOGINS LOGINS_PER_SECOND SERVER...
#
# It stores sessions, prints a line, and keeps using them until its standard input is closed. It then reads all of them
# with a new client, and prints a report. A miss at any time would log a user out, so the session counts as lost.

require "dalli"
require "json"
require "logger"
require "set"

Dalli.logger = Logger.new(nil)
$stdout.sync = true
# A user whose login has failed tries again with a new session.
$attempts = 0
first_logins = Integer(ARGV.shift)
logins_per_second = Integer(ARGV.shift)

# The retry delay is that of the guide to replicated clusters. The timeout allows for a busy machine.
def connect
  Dalli::Client.new(ARGV, socket_timeout: 3, down_retry_delay: 5)
end

def log_in(cache, sessions)
  key = "session:#{$attempts += 1}"
  cache.set(key, key, 3600) or raise Dalli::DalliError, "#{key} was not stored"
  sessions << key
end

cache = connect
sessions = []
first_logins.times { log_in(cache, sessions) }
puts "started"

missed = Set.new
failed_rounds = 0
until IO.select([$stdin], nil, nil, 1)
  begin
    logins_per_second.times { log_in(cache, sessions) }
    misses = sessions.sample(10).reject { |key| cache.get(key) == key }
    warn "#{Time.now.utc} missed #{misses.join(" ")}" unless misses.empty?
    missed.merge(misses)
  rescue Dalli::DalliError => error
    warn "#{Time.now.utc} #{error.message}"
    failed_rounds += 1
  end
end

cache = connect
missing = sessions.reject { |key| cache.get(key) == key }
puts JSON.generate(sessions: sessions.size, missed_meanwhile: missed.size, missing_at_end: missing.size, failed_rounds: failed_rounds)
