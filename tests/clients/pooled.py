"""A pool of pymemcache connections with the default settings, which must not notice a restart of the server.

Usage: pooled.py HOST:PORT. For each line of input, every connection ends one session and reads another, and then the
script prints "ok". An error, a miss or a lost delete ends it. pooled.rb and pooled.php do the same.
"""

import sys

from pymemcache.client.base import Client

pool = [Client(sys.argv[1]) for _ in range(10)]
for number, cache in enumerate(pool):
    cache.set(f"python:stays:{number}", b"user", noreply=False)
    cache.set(f"python:ends:{number}", b"user", noreply=False)
for _ in sys.stdin:
    # Without a reply to wait for, all of these are sent while the server is down.
    for number, cache in enumerate(pool):
        assert cache.delete(f"python:ends:{number}")
    for number, cache in enumerate(pool):
        assert cache.get(f"python:stays:{number}") == b"user"
        assert cache.add(f"python:ends:{number}", b"user", noreply=False)
    print("ok", flush=True)
