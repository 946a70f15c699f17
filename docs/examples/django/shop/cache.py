"""Cache backends that keep users logged in through a failover.

Django's `cache` session engine treats any error as a missing session, so these backends retry a failed request.
"""

import socket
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
            self.close()
            return super().get(*args, **kwargs)

    def close(self, **kwargs: Any) -> None:
        """Django calls this after each page."""
        super().close(**kwargs)
        # After an error, the old client would report misses for a second, so let Django create a new one.
        del self._cache


class SocketsWithTimeout:
    """A `socket_module` for pymemcache whose sockets discard data that is not acknowledged within the timeout.

    Otherwise the kernel retransmits a write that the client has abandoned, which can undo a later logout.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout_ms = round(timeout * 1000)

    def __getattr__(self, name: str) -> Any:
        return getattr(socket, name)

    def socket(self, *args: Any) -> Any:
        sock = socket.socket(*args)
        if sock.proto == socket.IPPROTO_TCP and hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux only
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self.timeout_ms)
        return sock


class FailoverCache(PyMemcacheCache):  # type: ignore[misc]
    """For a replicated cluster. Use it only for sessions, because a retried `incr` can count twice."""

    @cached_property
    def _cache(self) -> Any:
        # The kernel counts from its first retransmission, and must give up before the client fails over.
        sockets = SocketsWithTimeout((self._options.get("timeout") or 0) / 2)
        client = self._class(self.client_servers, **{"socket_module": sockets, **self._options})
        # Up to three attempts: on the broken connection, on a new one, and on the failover node.
        return RetryingClient(client, attempts=3, retry_for=[OSError, MemcacheUnexpectedCloseError])
