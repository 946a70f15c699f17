"""Executes requests with pymemcache. tests/suite/cluster/one_writer.rs describes input and output."""

import functools
import os
import sys

from pymemcache.client.hash import HashClient


@functools.cache
def client_of(servers):
    timeout = int(os.environ["LARDER_TEST_TIMEOUT_S"])
    return HashClient(servers.split(","), default_noreply=False, timeout=timeout)


def execute(cache, command, key, value):
    if command == "get":
        return cache.get(key, b"-").decode()
    if command == "incr":
        return cache.incr(key, int(value))
    if command == "delete":
        return str(cache.delete(key)).lower()
    return str(getattr(cache, command)(key, value, 3600)).lower()


for line in sys.stdin:
    servers, *request = line.split()
    print(execute(client_of(servers), *request), flush=True)
