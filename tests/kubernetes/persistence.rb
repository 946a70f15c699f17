# Stores, deletes or reads the items below a number, and prints the numbers for which that has succeeded.
# Arguments: store, delete or read; the number; and the servers.
require "dalli"
require "json"

Dalli.logger.level = Logger::WARN
action, count, *servers = ARGV
client = Dalli::Client.new(servers, socket_timeout: 60, failover: false, compress: false)
done = (0...Integer(count)).select do |number|
  key = "chunk:#{number}"
  value = -> { Random.new(number).bytes(50_000) }
  case action
  when "store" then client.set(key, value.call, 0, raw: true)
  when "delete" then client.delete(key)
  else
    found = client.get(key)
    abort "#{key} has a wrong value" if found && found.b != value.call
    found
  end
end
puts JSON.generate(done)
