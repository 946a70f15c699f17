"""Scenarios for the node list of a sharded cluster, as clients with auto discovery see it."""

import re
import time

from dns import CACHE_SECONDS, DOMAIN
from release import NAME, SHARDED, ask
from support import check


def endpoint(release):
    """While the first pod is dead or pending, the configuration endpoint leads to the others, which list all three."""
    release.install(SHARDED)
    wait_for_list(release, 3)
    first, second, third = release.nodes()
    first.kill()
    _check_endpoint(release, [second, third])

    release.scheduler.has_room = lambda pod: pod.name != first.name
    release.kubectl("delete", "pod", first.name)
    release.wait_for_pod(first.name, "pending")
    _check_endpoint(release, [second, third])

    # A new pod has never seen the address of the first.
    release.kubectl("delete", "pod", third.name)
    _check_endpoint(release, [second, release.wait_for_pod(third.name, "ready")])


def _names(release, count):
    return [f"{NAME}-{number}.{NAME}.{release.namespace}.{DOMAIN}" for number in range(count)]


def _listed(node):
    return re.findall(r"(\S+)\|\S*\|11211", ask(node, "config get cluster"))


def wait_for_list(release, count):
    names = _names(release, count)
    release.wait_for(f"a list of {count} nodes", lambda: all(_listed(node) == names for node in release.nodes()[:count]), 180)


def _check_endpoint(release, nodes):
    def has_only_these_nodes():
        endpoints = release.control_plane.endpoints(release.namespace, f"{NAME}-discovery")
        return {endpoint["addresses"][0] for endpoint in endpoints} == {node.address for node in nodes}

    release.wait_for("the endpoint to lead to the ready pods", has_only_these_nodes, timeout=60)
    # This outlasts the cache of DNS and the 30 seconds between the lookups of a node.
    deadline = time.monotonic() + CACHE_SECONDS + 45
    while time.monotonic() < deadline:
        check(has_only_these_nodes(), "the endpoints have changed")
        for node in nodes:
            listed = _listed(node)
            check(listed == _names(release, 3), f"{node.name} lists {listed}")
        time.sleep(3)
