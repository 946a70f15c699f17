# Append this to config/environments/production.rb.
Rails.application.configure do
  config.cache_store = :mem_cache_store, "127.0.0.1:11211", { namespace: "shop", socket_timeout: 0.5 }
  config.session_store :cache_store, key: "_shop_session", expire_after: 1.day
end
