<?php
// Sessions of PHP with its default settings. tests/suite/cluster/replication.rs describes arguments, input and output.
declare(strict_types=1);

ini_set("session.save_handler", "memcached");
ini_set("session.save_path", implode(",", array_slice($argv, 2)));
ini_set("session.use_cookies", "0");
ini_set("session.cache_limiter", "");
while ($line = fgets(STDIN)) {
    [$command, $version] = explode(" ", trim($line));
    [$misses, $old] = [0, 0];
    for ($number = 0; $number < (int) $argv[1]; $number++) {
        session_id("user$number");
        $_SESSION = [];
        @session_start(["read_and_close" => $command === "read"]);
        if ($command === "write") {
            $_SESSION["version"] = $version;
            session_write_close();
        } elseif (!isset($_SESSION["version"])) {
            $misses++;
        } elseif ($_SESSION["version"] !== $version) {
            $old++;
        }
    }
    // After `echo`, no session can begin.
    fwrite(STDOUT, "$misses $old\n");
}
