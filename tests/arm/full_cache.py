"""Writes several times the memory limit with pymemcache, and checks every value that it reads back.

Usage: full_cache.py PORT
"""

import json
import os
import random
import sys

from pymemcache.client.base import Client

BATCH_SIZE = 100
# Bytes to write, as a multiple of the memory limit. Most values compress.
FILL_FACTOR = 6

generator = random.Random(1)
client = Client(
    ("127.0.0.1", int(sys.argv[1])),
    default_noreply=False,
    allow_unicode_keys=True,
    no_delay=True,
    timeout=int(os.environ["LARDER_TEST_TIMEOUT_S"]),
)
# The last value of each key, or None after a delete.
written = {}


def noise(size):
    return generator.getrandbits(size * 8).to_bytes(size, "little")


def record():
    account = generator.randrange(100_000)
    fields = {
        "id": account,
        "email": f"customer{account}@example.com",
        "avatar_url": f"https://static.example.com/avatars/{account}.png",
        "permissions": ["shop.view_product", "shop.add_order", "shop.view_order"],
    }
    return json.dumps(fields).encode()


def new_value():
    """Small and large values, with and without text that compresses."""
    kind = generator.randrange(200)
    if kind == 0:
        return noise(generator.randrange(4_000, 200_000))
    if kind == 1:
        return b"".join(record() for _ in range(generator.randrange(20, 1_000)))
    if kind < 50:
        return noise(generator.randrange(1, 2_000))
    return record()


def read(keys):
    """Checks the values of these keys, and returns the number of hits."""
    found = client.get_many(keys)
    for key, value in found.items():
        assert value == written[key], f"wrong value for {key}"
    return len(found)


def stat(name, *group):
    return int(client.stats(*group)[name.encode()])


keys = []
size_left = FILL_FACTOR * stat("limit_maxbytes")
hit_count = 0
while size_left > 0:
    # The keys have bytes above 127, because C's `char` is unsigned on ARM and signed on x86.
    batch = [f"größe:{len(keys) + number}" for number in range(BATCH_SIZE)]
    keys += batch
    items = {key: new_value() for key in batch + generator.sample(keys, 10)}
    assert client.set_many(items) == []
    written.update(items)
    size_left -= sum(map(len, items.values()))
    assert read(list(items)) == len(items), "a new item is missing"

    deleted = generator.choice(keys)
    client.delete(deleted)
    written[deleted] = None
    hit_count += len(items) + read(generator.sample(keys, BATCH_SIZE))

held_count = sum(read(keys[start : start + BATCH_SIZE]) for start in range(0, len(keys), BATCH_SIZE))
assert held_count >= stat("curr_items") > 0, "the cache holds items that cannot be read"
assert stat("evictions") > 0, "the cache was never full"
assert stat("compressed_items", "larder") > 0, "no value is compressed"
print(f"{hit_count + held_count} values were right, and {held_count} of {len(keys)} keys are left")
