<?php
// Caches a value and updates the session.
require "cache.php";
require "sessions.php";

$greeting = $cache->get("greeting");
if ($greeting === false) {
    $greeting = "Visit";
    $cache->set("greeting", $greeting, 3600); // expires after an hour
}

session_set_save_handler(new CacheSessions($cache));
session_start();
$_SESSION["visits"] = ($_SESSION["visits"] ?? 0) + 1;
echo "$greeting {$_SESSION['visits']}\n";
