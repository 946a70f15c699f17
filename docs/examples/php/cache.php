<?php
// Connects to the cache. The persistent ID "shop" keeps the connection open between requests.
$cache = new Memcached("shop");
if (!$cache->getServerList()) {
    $cache->setOptions([
        Memcached::OPT_PREFIX_KEY => "shop:",
        // Timeouts in milliseconds. By default, every request to a hung server blocks for 5 seconds.
        Memcached::OPT_CONNECT_TIMEOUT => 300,
        Memcached::OPT_POLL_TIMEOUT => 300,
    ]);
    $cache->addServer("127.0.0.1", 11211);
}
