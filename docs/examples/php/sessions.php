<?php
// A session handler that uses the connection of cache.php, and therefore its short timeouts.
class CacheSessions implements SessionHandlerInterface
{
    public function __construct(private Memcached $cache) {}

    public function read(string $id): string|false
    {
        $data = $this->cache->get("session:$id");
        // After an error, $data is false, which stops PHP from overwriting the session with an empty one.
        return $this->cache->getResultCode() === Memcached::RES_NOTFOUND ? "" : $data;
    }

    public function write(string $id, string $data): bool
    {
        return $this->cache->set("session:$id", $data, 86400); // expires after a day
    }

    public function destroy(string $id): bool
    {
        $this->cache->delete("session:$id");
        return true;
    }

    public function open(string $path, string $name): bool { return true; }
    public function close(): bool { return true; }
    public function gc(int $seconds): int|false { return 0; }
}
