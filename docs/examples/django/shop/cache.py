"""Cache backends that keep users logged in through a failover.

Django's `cache` session engine treats any error as a missing session, so these backends retry a failed request.
"""

import socket
import time
from contextlib import closing
from typing import Any

from django.core.cache.backends.memcached import PyMemcacheCache
from pymemcache.client.base import Client
from pymemcache.client.retrying import RetryingClient
from pymemcache.exceptions import MemcacheError, MemcacheUnexpectedCloseError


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


class NodeList:
    """The nodes behind a configuration endpoint. The last list stays in use while the endpoint fails."""

    def __init__(self) -> None:
        self.latest: tuple[int, list[tuple[str, int]]] = (0, [])
        self.due = 0.0

    def nodes(self, endpoint: str, interval: float, options: dict[str, Any]) -> list[tuple[str, int]]:
        if self.latest[1] and time.monotonic() < self.due:
            return self.latest[1]
        self.due = time.monotonic() + min(interval, 5)
        settings = {name: options.get(name) for name in ("connect_timeout", "timeout", "tls_context")}
        try:
            with closing(RetryingClient(Client(endpoint, **settings), attempts=1 if self.latest[1] else 3)) as client:
                reply = client.raw_command("config get cluster", "END\r\n")
        except (OSError, MemcacheError):
            if not self.latest[1]:
                raise
        else:
            version, *entries = reply.decode().partition("\r\n")[2].split()
            nodes = [(address or name, int(port)) for name, address, port in (entry.split("|") for entry in entries)]
            if int(version) >= self.latest[0]:
                self.latest = (int(version), nodes)
            self.due = time.monotonic() + interval
        return self.latest[1]


# Django creates a backend for each thread, and under ASGI for each request.
NODE_LISTS: dict[str, NodeList] = {}


class FailoverCache(PyMemcacheCache):  # type: ignore[misc]
    """For a replicated cluster. Use it only for sessions, because a retried `incr` can count twice.

    With the option `discovery_interval`, in seconds, LOCATION is a configuration endpoint.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._interval = self._options.pop("discovery_interval", None)
        self._nodes: Any = None
        self._client: Any = None

    @property
    def _cache(self) -> Any:
        nodes = self.client_servers
        if self._interval:
            nodes = NODE_LISTS.setdefault(nodes[0], NodeList()).nodes(nodes[0], self._interval, self._options)
        if nodes != self._nodes:
            self.close()
            # The kernel counts from its first retransmission, and must give up before the client fails over.
            sockets = SocketsWithTimeout((self._options.get("timeout") or 0) / 2)
            client = self._class(nodes, **{"socket_module": sockets, **self._options})
            # Up to three attempts: on the broken connection, on a new one, and on the failover node.
            self._client = RetryingClient(client, attempts=3, retry_for=[OSError, MemcacheUnexpectedCloseError])
            self._nodes = nodes
        return self._client

    def close(self, **kwargs: Any) -> None:
        if self._client is not None:
            self._client.disconnect_all()
