# A pool of dalli connections, as in pooled.py.
require "dalli"

$stdout.sync = true
# The default of one second is too short for a busy host.
pool = Array.new(10) { Dalli::Client.new(ARGV[0], socket_timeout: Integer(ENV.fetch("LARDER_TEST_TIMEOUT_S"))) }
pool.each_with_index do |cache, number|
  %w[stays ends].each { |name| cache.set("ruby:#{name}:#{number}", "user") }
end
$stdin.each_line do
  pool.each_with_index do |cache, number|
    abort "the delete has failed" unless cache.delete("ruby:ends:#{number}")
    abort "a miss" unless cache.get("ruby:stays:#{number}") == "user"
    abort "the delete is lost" unless cache.add("ruby:ends:#{number}", "user")
  end
  puts "ok"
end
