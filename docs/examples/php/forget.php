<?php
// Invalidates all keys with a prefix. The client has no method for that, so this calls the admin listener.
// The prefix must include OPT_PREFIX_KEY.
function forget(string $prefix): bool
{
    $token = trim(file_get_contents("/etc/larder/token"));
    $options = ["method" => "POST", "header" => "Authorization: Bearer $token", "timeout" => 1];
    $url = "http://127.0.0.1:9150/api/v1/flush_prefix?prefix=" . rawurlencode($prefix);
    return file_get_contents($url, false, stream_context_create(["http" => $options])) !== false;
}
