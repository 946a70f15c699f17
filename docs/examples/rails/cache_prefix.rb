# Invalidates all keys with a prefix. The client has no method for that, so this calls the admin listener.
# The prefix must include the namespace.
require "net/http"

module CachePrefix
  def self.forget(prefix)
    uri = URI("http://127.0.0.1:9150/api/v1/flush_prefix?prefix=#{ERB::Util.url_encode(prefix)}")
    token = File.read("/etc/larder/token").strip
    Net::HTTP.start(uri.host, uri.port, open_timeout: 1, read_timeout: 1) do |http|
      http.post(uri.request_uri, "", "Authorization" => "Bearer #{token}").value
    end
  end
end
