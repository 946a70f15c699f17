# Connects for every page, as Django and PHP do, and prints how many pages have failed: pages.rb HOST PAGES_PER_SECOND

require "socket"

# Longer than TIME_WAIT, so that the number of ports in use reaches its maximum.
SECONDS = 70

host = ARGV[0]
rate = Integer(ARGV[1])
started = Time.now
failed = (0...SECONDS * rate).count do |page|
  sleep [started + page.fdiv(rate) - Time.now, 0].max
  Socket.tcp(host, 11211, connect_timeout: 3) do |socket|
    socket.write("get page\r\n")
    socket.gets != "END\r\n"
  end
rescue SystemCallError
  true
end
puts failed
