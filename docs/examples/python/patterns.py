"""Common caching patterns with pymemcache. Run this file while larderd listens on 127.0.0.1:11211."""

import secrets

from pymemcache import HashClient, serde

cache = HashClient(
    ["127.0.0.1:11211"],
    serde=serde.pickle_serde,  # allow any Python object as a value
    use_pooling=True,  # make the client thread-safe
    default_noreply=False,
    timeout=1,
    ignore_exc=True,  # treat a timeout or a connection error as a miss
)
database = {1: "Ada", 2: "Grace"}


def user_name(number: int) -> str:
    """Cache-aside: read from the cache first, and from the database after a miss. Start with this pattern.

    Always set a TTL. A slow reader can fetch a row just before it changes, and store that stale value just after the
    delete. To read many keys, use `get_many`, which sends only one request to each node.
    """
    name: str | None = cache.get(f"user:{number}")
    if name is None:
        name = database[number]
        cache.set(f"user:{number}", name, expire=300)
    return name


def rename(number: int, name: str) -> None:
    """When the data changes, delete the key. The next reader stores the new value."""
    database[number] = name
    cache.delete(f"user:{number}")


assert user_name(1) == "Ada"
rename(1, "Ada Lovelace")
assert user_name(1) == "Ada Lovelace"


def rename_and_store(number: int, name: str) -> None:
    """Write-through: write to the database and then to the cache, so that the next read is a hit.

    Two writers can reach the database in one order and the cache in the other, which leaves a stale value.
    """
    database[number] = name
    cache.set(f"user:{number}", name, expire=300)


rename_and_store(2, "Grace Hopper")
assert cache.get("user:2") == "Grace Hopper"

# Compare-and-swap: `cas` fails if another client has changed the value since `gets`. Read it again and retry.
cache.set("cart", ["tea"])
cart, version = cache.gets("cart")
cache.set("cart", ["tea", "milk"])
assert cache.cas("cart", [*cart, "cake"], version) is False


def log_in(user: str) -> str:
    """Sessions: anyone who knows the key can act as the user, so the key is random."""
    session = secrets.token_urlsafe()
    cache.set(f"session:{session}", {"user": user}, expire=1800)
    return session


def session_data(session: str) -> object:
    """`touch` gives the session a sliding expiry."""
    cache.touch(f"session:{session}", expire=1800)
    return cache.get(f"session:{session}")


assert session_data(log_in("ada")) == {"user": "ada"}
assert session_data("unknown") is None


def is_allowed(client: str, limit: int, seconds: int) -> bool:
    """Rate limiting with a fixed window. Every request is allowed while the cache is unreachable."""
    cache.add(f"rate:{client}", "0", expire=seconds)
    count = cache.incr(f"rate:{client}", 1)
    return not count or count <= limit


assert [is_allowed("192.0.2.7", limit=3, seconds=60) for _ in range(5)] == [True, True, True, False, False]


def user_key(number: int, name: str) -> str:
    """Invalidation that also works with memcached: each key of a group contains the version of the group.

    Deleting the version invalidates the group. Unlike `flush_prefix`, this costs an extra request for every read.
    """
    version = cache.get(f"version:{number}")
    if version is None:
        version = secrets.token_hex(4)
        cache.set(f"version:{number}", version)
    return f"user:{number}:{version}:{name}"


cache.set(user_key(42, "name"), "Ada")
cache.delete("version:42")
assert cache.get(user_key(42, "name")) is None
print("All patterns work.")
