# A client with auto discovery: resize.rb ENDPOINT
#
# It stores keys, prints a line, and keeps reading, overwriting and deleting them until its standard input is closed. It
# then reads all of them, and prints a report. Any error is fatal.

require "dalli"
require "json"
require "logger"
require "socket"

Dalli.logger = Logger.new($stderr, level: :info)
$stdout.sync = true

def discover
  Socket.tcp(ARGV[0], 11211, connect_timeout: 10) do |socket|
    socket.write("config get cluster\r\n")
    _header, version, nodes = Array.new(3) { socket.readline }
    [Integer(version), nodes.split.map { |node| "#{node[/[^|]+/]}:11211" }]
  end
end

version, servers = discover
cache = Dalli::Client.new(servers, socket_timeout: 10)
report = { sizes: [servers.size], reads: 0, misses: 0, stale: 0 }
values = (0...2000).to_h { |number| ["#{number.even? ? "session" : "page"}:#{number}", "first"] }
values.each { |key, value| cache.set(key, value) }
puts "started"

verify = lambda do |key|
  value = cache.get(key)
  report[:reads] += 1
  next if value == values[key]

  warn "#{Time.now.utc} #{key} is #{value.inspect} instead of #{values[key].inspect}"
  report[value ? :stale : :misses] += 1
end

random = Random.new(1)
# The pause lets a write reach the key's other node before this client switches lists.
until IO.select([$stdin], nil, nil, 1)
  latest_version, latest = discover
  if latest_version > version && latest != servers
    version, servers = latest_version, latest
    cache.close
    cache = Dalli::Client.new(servers, socket_timeout: 10)
    report[:sizes] << servers.size
  end
  values.keys.sample(50, random: random).each(&verify)
  deleted, *written = values.keys.sample(10, random: random)
  written.each { |key| cache.set(key, values[key] = "value #{report[:reads]}") }
  cache.delete(deleted)
  values[deleted] = nil
end

values.each_key(&verify)
puts JSON.generate(report)
