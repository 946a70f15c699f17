-- An alternative to larder's replication: memcached's proxy writes each item to two zones of larderd nodes, and reads
-- from both. The nodes need no options, and a node failure does not close the connections of clients. The proxy needs
-- memcached 1.6.35 or newer, built with --enable-proxy, which Debian 12's package is not.
--
-- Run it on each application host, and point the application at 127.0.0.1:11211:
--
--     memcached -l 127.0.0.1 -o proxy_config=routelib,proxy_arg=/etc/memcached-proxy.lua
--
-- Compared with a pair, the proxy has these drawbacks:
--
-- * It does not speak the binary protocol, which rules out PHP's session handler and dalli 3.
-- * It cannot use TLS or authentication toward the nodes, and would store a client's password as an item.
-- * `cas` and locks do not work, because each zone decides on its own.
-- * You must send `flush_all` to the nodes directly.
-- * There is no resync. After a node has hung, restarted or joined a zone, flush it. To refill it from the other
--   zone, hold the application's requests and jobs, because the load would undo their deletes:
--
--     larder -s 10.0.0.1:11211 flush --yes
--     larder -s 10.0.0.3:11211,10.0.0.4:11211 dump |
--         larder -s 10.0.0.1:11211,10.0.0.2:11211 --placement memcached-proxy load --add
--
-- Use IP addresses, because an unresponsive DNS server blocks the proxy.
settings{
    backend_connect_timeout = 0.2,
    backend_read_timeout = 0.2,
    pool_options = { dist = mcp.dist_ring_hash, hash = mcp.dist_ring_hash.hash, omode = "ketama" },
}
pools{
    set_zones = {
        { backends = { "10.0.0.1:11211", "10.0.0.2:11211" } },
        { backends = { "10.0.0.3:11211", "10.0.0.4:11211" } },
    },
}
routes{ default = route_allfastest{ children = "set_zones", miss = true } }
