"""Sessions with pymemcache or pylibmc, and the settings of docs/discovery.md.

tests/suite/cluster/copies.rs describes arguments, input and output. The first argument names the library.
"""

import sys

import pylibmc
from pymemcache.client.hash import HashClient

library, count, *servers = sys.argv[1:]
if library == "pymemcache":
    cache = HashClient(servers, retry_attempts=0, ignore_exc=True, default_noreply=False)
else:
    cache = pylibmc.Client(servers, behaviors={"ketama": True, "remove_failed": 1, "dead_timeout": 60})
keys = [f"session:{number}" for number in range(int(count))]


def read(key: str) -> bytes | None:
    try:
        return cache.get(key)
    except pylibmc.Error:
        return None


for line in sys.stdin:
    command, version = line.encode().split()
    found = []
    if command == b"write":
        for key in keys:
            assert cache.set(key, version, 3600), key
    else:
        found = [read(key) for key in keys]
    print(found.count(None), sum(value not in (None, version) for value in found), flush=True)
