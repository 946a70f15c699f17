<?php
// A shop with the session handler of php-memcached and the settings that the test passes to PHP.
// tests/suite/guides/pair.rs describes the pages.
declare(strict_types=1);

ini_set("session.save_handler", "memcached");
ini_set("session.save_path", getenv("CACHE_ADDRESS"));
ini_set("session.name", "session");

function serve_page(): string
{
    if (!session_start()) {
        http_response_code(503);
        return "unavailable";
    }
    if (!isset($_SESSION["user"])) {
        return "anonymous";
    }
    $_SESSION["visits"]++;
    return "user {$_SESSION['user']}";
}

// The bulk pages bypass the session handler, which would connect and lock once for each user.
function serve_bulk_page(string $path): int
{
    $cache = new Memcached();
    [$host, $port] = explode(":", getenv("CACHE_ADDRESS"));
    $cache->addServer($host, (int) $port);
    $sessions = [];
    foreach (range((int) $_GET["first"], (int) $_GET["end"] - 1) as $user) {
        $sessions[sprintf("%suser%028d", ini_get("memcached.sess_prefix"), $user)] = "user|i:$user;visits|i:0;";
    }
    if ($path === "/login") {
        return $cache->setMulti($sessions, (int) ini_get("session.gc_maxlifetime")) ? count($sessions) : 0;
    }
    return count(array_intersect_assoc($sessions, $cache->getMulti(array_keys($sessions)) ?: []));
}

$path = parse_url($_SERVER["REQUEST_URI"], PHP_URL_PATH);
echo $path === "/" ? serve_page() : serve_bulk_page($path);
