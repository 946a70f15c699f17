"""Stands in for cluster DNS. Like CoreDNS, it follows the EndpointSlices and caches answers, including negative ones.

There is no kube-proxy. The name of a Service with a cluster IP resolves to a ready endpoint instead, without the cache.
"""

import contextlib
import random
import socket
import struct
import threading
import time

from network import GATEWAY

CACHE_SECONDS = 30
DOMAIN = "svc.cluster.local"

HEADER_SIZE = 12
RESPONSE = 0x8580
NXDOMAIN = 3
TYPE_A = 1
CLASS_IN = 1
POINTER_TO_QUESTION = 0xC000 | HEADER_SIZE


def resolv_conf(namespace):
    return f"nameserver {GATEWAY}\nsearch {namespace}.{DOMAIN} {DOMAIN} cluster.local\noptions ndots:5\n"


class NameServer:
    def __init__(self, control_plane):
        self.control_plane = control_plane
        self.cache = {}
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((str(GATEWAY), 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self):
        while True:
            query, client = self.socket.recvfrom(4096)
            # The client's pod may be gone.
            with contextlib.suppress(OSError):
                self.socket.sendto(self._answer(query), client)

    def _answer(self, query):
        labels = []
        offset = HEADER_SIZE
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        (record_type,) = struct.unpack_from(">H", query, offset + 1)
        question = query[HEADER_SIZE : offset + 5]

        addresses, ttl = self._resolve(".".join(labels))
        records = [
            struct.pack(">HHHIH4s", POINTER_TO_QUESTION, TYPE_A, CLASS_IN, ttl, 4, socket.inet_aton(address))
            for address in addresses
            if record_type == TYPE_A
        ]
        flags = RESPONSE if addresses else RESPONSE | NXDOMAIN
        return query[:2] + struct.pack(">5H", flags, 1, len(records), 0, 0) + question + b"".join(records)

    def _resolve(self, name):
        now = time.monotonic()
        addresses, expiry = self.cache.get(name, ([], now))
        if expiry <= now:
            addresses, lifetime = self._look_up(name)
            expiry = now + lifetime
            self.cache[name] = (addresses, expiry)
        return addresses, int(expiry - now)

    def _look_up(self, name):
        """Returns the addresses of [HOST.]SERVICE.NAMESPACE.svc.cluster.local, and for how long to cache them."""
        labels = name.removesuffix(f".{DOMAIN}").split(".")
        if len(labels) not in (2, 3):
            return [], CACHE_SECONDS
        *host, service_name, namespace = labels
        endpoints = self.control_plane.endpoints(namespace, service_name)
        addresses = [endpoint["addresses"][0] for endpoint in endpoints if host in ([], [endpoint.get("hostname")])]
        service = self.control_plane.services.get(namespace, service_name)
        if service and service["spec"]["clusterIP"] != "None":
            return random.sample(addresses, min(1, len(addresses))), 0
        return addresses, CACHE_SECONDS
