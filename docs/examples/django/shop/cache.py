"""Cache backends that keep users logged in through a failover.

Django's `cache` session engine treats any error as a missing session, so these backends retry a failed request.
"""

from functools import cached_property
from typing import Any

from django.core.cache.backends.memcached import PyMemcacheCache
from pymemcache.client.retrying import RetryingClient
from pymemcache.exceptions import MemcacheUnexpectedCloseError


class RetryingCache(PyMemcacheCache):  # type: ignore[misc]
    """For a pair behind HAProxy."""

    def get(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().get(*args, **kwargs)
        except (OSError, MemcacheUnexpectedCloseError):
            # The old client would report misses for a second, so let Django create a new one.
            self.close()
            del self._cache
            return super().get(*args, **kwargs)


class FailoverCache(PyMemcacheCache):  # type: ignore[misc]
    """For a replicated cluster. Use it only for sessions, because a retried `incr` can count twice."""

    @cached_property
    def _cache(self) -> Any:
        client = self._class(self.client_servers, **self._options)
        # Up to three attempts: on the broken connection, on a new one, and on the failover node.
        return RetryingClient(client, attempts=3, retry_for=[OSError, MemcacheUnexpectedCloseError])
