"""Conditional writes with meta-memcache, which ignores a CAS value above 32 bits. Argument: the server's port."""

import sys
from concurrent.futures import ThreadPoolExecutor

from meta_memcache import CacheClient, ServerAddress, connection_pool_factory_builder

CLIENT_COUNT = 4
INCREMENT_COUNT = 50


def connect():
    pools = connection_pool_factory_builder(recv_timeout=60, connection_timeout=60)
    return CacheClient.cache_client_from_servers([ServerAddress("127.0.0.1", int(sys.argv[1]))], pools)


def increment(cache):
    for _ in range(INCREMENT_COUNT):
        is_stored = False
        while not is_stored:
            value, token = cache.get_cas("counter")
            is_stored = cache.set("counter", value + 1, 1000, cas_token=token)


def main():
    cache = connect()
    if cache.get("counter") is None:
        assert cache.set("counter", 0, 1000)
    value, token = cache.get_cas("counter")
    assert cache.set("counter", value, 1000, cas_token=token)
    assert not cache.set("counter", -1, 1000, cas_token=token), "an outdated CAS value has matched"
    with ThreadPoolExecutor(CLIENT_COUNT) as pool:
        list(pool.map(increment, [connect() for _ in range(CLIENT_COUNT)]))
    print(cache.get("counter"))


main()
