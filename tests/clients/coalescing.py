"""200 clients ask for the same missing items, on a larderd with `--wait`.

Prints how many values they compute. `settings.py` describes the command line; further words:

flush     100 items of a flushed prefix instead of a deleted one, each client in another order
multiget  with `flush`: one request for all items
fail      the first client that computes a value does not store it
binary    clients of python-binary-memcached
"""

import random
import threading
import time

from bmemcached import Client as BinaryClient
from pymemcache.client.base import Client

from settings import PORT, TIMEOUT_S, WORDS, context

CLIENT_COUNT = 200
KEYS = [f"page:{number}" for number in range(100 if "flush" in WORDS else 1)]
DATABASE_S = 0.2

computed = []
failures = ["fail"] if "fail" in WORDS else []
start = threading.Barrier(CLIENT_COUNT, timeout=TIMEOUT_S)


def connect():
    if "binary" in WORDS:
        return BinaryClient((f"127.0.0.1:{PORT}",), socket_timeout=TIMEOUT_S, tls_context=context())
    return Client(
        ("127.0.0.1", PORT),
        timeout=TIMEOUT_S,
        default_noreply=False,
        tls_context=context(),
        serde=None,
    )


def request(cache, number, results):
    """An application's request for all items."""
    keys = random.Random(number).sample(KEYS, len(KEYS))
    start.wait()
    if "multiget" in WORDS:
        values = cache.get_multi(keys)
    else:
        values = {}
    for key in keys:
        value = values.get(key) if "multiget" in WORDS else cache.get(key)
        if value is None:
            time.sleep(DATABASE_S / len(KEYS))
            computed.append(key)
            value = f"new {key}"
            if failures:
                failures.pop()
            else:
                cache.set(key, value)
        results.append((key, value if isinstance(value, str) else value.decode()))


control = connect()
for item in KEYS:
    control.set(item, "old")
if "flush" in WORDS:
    text = Client(("127.0.0.1", PORT), timeout=TIMEOUT_S, tls_context=context())
    assert text.raw_command("flush_prefix page:") == b"OK"
else:
    control.delete(KEYS[0])
answers = [[] for _ in range(CLIENT_COUNT)]
caches = [connect() for _ in range(CLIENT_COUNT)]
for cache in caches:
    # Connects one after the other: TLS handshakes have a time limit.
    assert cache.get("other") is None
clients = [
    threading.Thread(target=request, args=(cache, number, results))
    for number, (cache, results) in enumerate(zip(caches, answers))
]
for client in clients:
    client.start()
for client in clients:
    client.join()
wanted = [(item, f"new {item}") for item in sorted(KEYS)]
assert all(sorted(results) == wanted for results in answers), "wrong values"
print(f"computations: {len(computed)}")
