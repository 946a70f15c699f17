"""Stores and reads many keys at once with pymemcache, as Django's set_many and get_many do."""

from pymemcache.client.base import Client
from settings import PORT, TIMEOUT_S

items = {f":1:product:{number:060}": b"%0500d" % number for number in range(40_000)}
client = Client(("127.0.0.1", PORT), default_noreply=False, timeout=TIMEOUT_S)
assert client.set_many(items) == []
found = client.get_many(items)
print(sum(found.get(key) == value for key, value in items.items()), "right")
