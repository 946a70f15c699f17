"""Deletes keys through one long-lived client. tests/suite/guides/pair/deletes.rs describes the input and output."""

import contextlib
import sys
import tempfile

import memcache
import pymemcache
from oslo_cache import core
from oslo_config import cfg


def oslo_region(backend: str, address: str, setting: str):
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(f"[cache]\nenabled = true\nbackend = {backend}\nmemcache_servers = {address}\n{setting}\n")
        file.flush()
        config = cfg.ConfigOpts()
        core.configure(config)
        config(["--config-file", file.name])
    region = core.configure_cache_region(config, core.create_region())
    # By default, a region hashes its keys, and the test would not find them.
    region.key_mangler = None
    return region


def connect(library: str, address: str, setting: str):
    if library not in ("python-memcached", "pymemcache"):
        return oslo_region(library, address, setting)
    options = eval(f"dict({setting})")
    if library == "pymemcache":
        return pymemcache.HashClient([address], **options)
    return memcache.Client([address], **options)


client = connect(*sys.argv[1:])
for line in sys.stdin:
    with contextlib.suppress(OSError, pymemcache.MemcacheUnexpectedCloseError):
        client.delete(line.strip())
    print("done", flush=True)
