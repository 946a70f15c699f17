<?php
// A pool of PHP's persistent connections, as in pooled.py. Every second one uses the binary protocol.
declare(strict_types=1);

[$host, $port] = explode(":", $argv[1]);
$pool = [];
for ($number = 0; $number < 10; $number++) {
    $cache = $pool[] = new Memcached("pool$number");
    $cache->setOption(Memcached::OPT_BINARY_PROTOCOL, $number % 2 === 1);
    // The default of five seconds is too short for a busy host.
    $cache->setOption(Memcached::OPT_POLL_TIMEOUT, 1000 * (int) getenv("LARDER_TEST_TIMEOUT_S"));
    $cache->addServer($host, (int) $port);
    $cache->set("php:stays:$number", "user");
    $cache->set("php:ends:$number", "user");
}
while (fgets(STDIN)) {
    foreach ($pool as $number => $cache) {
        $is_right = $cache->delete("php:ends:$number")
            && $cache->get("php:stays:$number") === "user"
            && $cache->add("php:ends:$number", "user");
        if (!$is_right) {
            throw new RuntimeException($cache->getResultMessage());
        }
    }
    echo "ok\n";
}
