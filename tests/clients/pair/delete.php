<?php
// Deletes keys through one long-lived client of the memcache extension.
// tests/suite/guides/pair/deletes.rs describes the input and output.
declare(strict_types=1);

// The extension reports a closed connection with a notice, and uses features that PHP 8.2 deprecates.
error_reporting(E_ALL & ~E_NOTICE & ~E_DEPRECATED);

[, $address, $setting] = $argv;
[$host, $port] = sscanf($address, "%[^:]:%d");
$client = new Memcache();
eval('$client->' . ($setting ?: 'addServer($host, $port)') . ';');
while ($line = fgets(STDIN)) {
    $client->delete(trim($line));
    echo "done\n";
}
