# Sessions with dalli and its default settings. tests/suite/cluster/replication.rs describes arguments, input and output.
require "dalli"
require "logger"
require "openssl"

Dalli.logger = Logger.new(nil)
$stdout.sync = true
count, *servers = ARGV
tls = ENV["LARDER_TEST_CA"]&.then { |ca| OpenSSL::SSL::SSLContext.new.tap { |it| it.set_params(ca_file: ca) } }
# The default of one second is too short for a busy host.
cache = Dalli::Client.new(servers, ssl_context: tls, socket_timeout: Integer(ENV.fetch("LARDER_TEST_TIMEOUT_S")))
keys = Array.new(Integer(count)) { |number| "#{ENV.fetch("LARDER_TEST_KEY_PREFIX", "session:")}#{number}" }
# Dalli gives up a key whose 20 hashes all name a dead node. With two nodes, about one pair of ports in 2,500 has one.
read = lambda do |key|
  cache.get(key)
rescue Dalli::RingError
  nil
end
$stdin.each_line do |line|
  command, version = line.split
  keys.each { |key| cache.set(key, version, 3600) } if command == "write"
  found = command == "read" ? keys.map(&read) : []
  puts "#{found.count(nil)} #{found.compact.count { |value| value != version }}"
end
