"""Django with django-elastipymemcache, which polls the list."""

import os

from django.conf import settings

import application

# The test passes the settings of docs/clusters.md.
guide = {}
exec(os.environ["GUIDE_SETTINGS"], guide)
settings.configure(CACHES=guide["CACHES"])

from django.core.cache import cache  # noqa: E402 - it reads the settings


def nodes():
    """A request updates the nodes, which only a private attribute has."""
    try:
        cache.get("anything")
    except ValueError as error:
        # The library raises this once if a node leaves the list after the client has given it up.
        if "No such node" not in str(error):
            raise
    return list(cache._cache.clients)


application.run(nodes, cache.set, cache.get)
