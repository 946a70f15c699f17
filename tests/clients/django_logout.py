"""Stores a session on the first of the given nodes, and prints its key. After a line of input, saves and deletes it."""

import itertools
import sys

from pymemcache.client.rendezvous import RendezvousHash
from shop.cache import FailoverCache

nodes = sys.argv[1:]
cache = FailoverCache(nodes, {"OPTIONS": {"connect_timeout": 3, "timeout": 3, "retry_attempts": 0}})
keys = (f"session{number}" for number in itertools.count())
key = next(key for key in keys if RendezvousHash(nodes).get_node(cache.make_key(key)) == nodes[0])

cache.set(key, "first page")
print(cache.make_key(key), flush=True)
input()
cache.set(key, "second page")
assert cache.delete(key)
