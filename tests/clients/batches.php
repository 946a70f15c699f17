<?php
// Stores and reads many keys at once. The argument is a port.
declare(strict_types=1);

ini_set("memory_limit", "-1");
$items = [];
for ($number = 0; $number < 40000; $number++) {
    $items[sprintf("product:%060d", $number)] = sprintf("v%0499d", $number);
}
$client = new Memcached();
$client->setOption(Memcached::OPT_POLL_TIMEOUT, 1000 * (int) getenv("LARDER_TEST_TIMEOUT_S"));
$client->addServer("127.0.0.1", (int) $argv[1]);
$client->setMulti($items);
echo count(array_intersect_assoc($client->getMulti(array_keys($items)), $items)), " right\n";
