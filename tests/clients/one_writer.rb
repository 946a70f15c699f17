# Executes requests with dalli. tests/suite/cluster/one_writer.rs describes input and output.
require "dalli"

$stdout.sync = true
timeout = Integer(ENV.fetch("LARDER_TEST_TIMEOUT_S"))
clients = Hash.new { |all, servers| all[servers] = Dalli::Client.new(servers.split(","), socket_timeout: timeout) }
$stdin.each_line do |line|
  servers, command, key, value = line.split
  cache = clients[servers]
  reply = case command
          when "get" then cache.get(key) || "-"
          when "incr" then cache.incr(key, Integer(value))
          when "delete" then cache.delete(key) ? true : false
          else cache.public_send(command, key, value, 3600, raw: true) ? true : false
          end
  puts reply
end
