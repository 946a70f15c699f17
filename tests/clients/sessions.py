"""Sessions with pymemcache or pylibmc, and the settings of docs/reference/failover.md.

tests/suite/cluster/replication.rs describes arguments, input and output. The first argument names the library.
"""

import os
import ssl
import sys

import pylibmc
from pymemcache.client.hash import HashClient

library, count, *servers = sys.argv[1:]
# Both libraries retry a dead node after this time, which fails more requests. A slow test outlasts the usual 60 seconds.
DEAD_TIMEOUT_S = 3600
if library == "pymemcache":
    ca = os.environ.get("LARDER_TEST_CA")
    tls = ssl.create_default_context(cafile=ca) if ca else None
    cache = HashClient(
        servers, retry_attempts=0, ignore_exc=True, default_noreply=False, dead_timeout=DEAD_TIMEOUT_S, tls_context=tls
    )
else:
    # With the default timeouts, a live node on a busy host can be taken for dead.
    timeout_ms = int(os.environ["LARDER_TEST_TIMEOUT_S"]) * 1000
    timeouts = {"dead_timeout": DEAD_TIMEOUT_S, "connect_timeout": timeout_ms, "_poll_timeout": timeout_ms}
    cache = pylibmc.Client(servers, behaviors={"ketama": True, "remove_failed": 1, **timeouts})
prefix = os.environ.get("LARDER_TEST_KEY_PREFIX", "session:")
keys = [f"{prefix}{number}" for number in range(int(count))]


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
