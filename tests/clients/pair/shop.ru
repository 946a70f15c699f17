# A shop with the Rack sessions of dalli. tests/suite/guides/pair.rs describes the pages.
# If CACHE_CA names a certificate authority, the shop uses TLS and a password.
require "openssl"
require "rack/session/dalli"

# The test passes the manual's settings for dalli. Those for TLS need only this much of Rails.
address = ENV.fetch("CACHE_ADDRESS")
options = eval("{ namespace: 'shop', #{ENV.fetch('CACHE_SETTINGS')} }")
config = Struct.new(:cache_store).new([:mem_cache_store, address, options])
Rails = Struct.new(:application).new(Struct.new(:config).new(config))
if ENV.key?("CACHE_CA")
  eval(ENV.fetch("CACHE_TLS_SETTINGS").sub("/etc/larder/ca.pem", ENV.fetch("CACHE_CA")))
  options.update(username: "shop", password: "sh0p-s3cret")
end

# Yields a client and the new sessions of the requested users, and replies with the result of the block.
serve_bulk_page = lambda do |env, &block|
  first, last = Rack::Request.new(env).params.values_at("first", "end").map { |text| Integer(text) }
  sessions = (first...last).to_h { |user| [format("user%028d", user), { "user" => user, "visits" => 0 }] }
  cache = Dalli::Client.new(address, **options)
  [200, {}, [block.call(cache, sessions).to_s]]
ensure
  cache&.close
end

map "/login" do
  run ->(env) { serve_bulk_page.call(env) { |cache, sessions| sessions.count { |id, data| cache.set(id, data) } } }
end

map "/count" do
  count = ->(cache, sessions) { sessions.count { |id, data| cache.get(id) == data } }
  run ->(env) { serve_bulk_page.call(env, &count) }
end

map "/" do
  use Rack::Session::Dalli, key: "session", memcache_server: address, **options
  page = lambda do |env|
    session = env["rack.session"]
    next [200, {}, ["anonymous"]] unless session["user"]

    session["visits"] += 1
    [200, {}, ["user #{session['user']}"]]
  end
  run page
end
