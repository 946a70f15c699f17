"""Scenarios for the node list of a sharded cluster, as clients with auto discovery see it."""

import re
import subprocess
import time

from application import start_pod
from dns import CACHE_SECONDS, DOMAIN
from release import NAME, SHARDED, ask
from support import check

KEYS = """
cache = Dalli::Client.new(ARGV.drop(1), socket_timeout: 3)
puts (0...600).count { |number| ARGV[0] == "set" ? cache.set("key:#{number}", "value") : cache.get("key:#{number}") }
"""


def endpoint(release):
    """While the first pod is dead or pending, the configuration endpoint leads to the others, which list all three."""
    release.install(SHARDED)
    _wait_for_list(release, 3)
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


def scaling(release):
    """Adds a node and removes it again with the steps of the guide, which must keep every key."""
    release.install(SHARDED)
    client = start_pod(release).main
    _wait_for_list(release, 3)

    def count_keys(action, node_count):
        servers = [f"{name}:11211" for name in _names(release, node_count)]
        return int(client.run("ruby", "-rdalli", "-e", KEYS, action, *servers))

    check(count_keys("set", 3) == 600, "keys were not stored")
    release.upgrade("replicaCount=4", "listedCount=3")
    release.wait_for_rollout()
    name = _names(release, 4)[-1]
    _rebalance(release, "join", f"{name}|{release.nodes()[-1].address}|11211", 4)
    check(count_keys("get", 4) == 600, "adding a node lost keys")

    _rebalance(release, "leave", name, 3)
    release.upgrade("replicaCount=3")
    release.wait_for_rollout()
    check(count_keys("get", 3) == 600, "removing a node lost keys")


def _rebalance(release, command, node, node_count):
    # There is no traffic from which to detect the hashing scheme.
    words = ["larder", "cluster", command, node, "--placement=dalli"]
    with release.nodes()[0].main.spawn(*words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        for line in process.stdout:
            release.log(f"{command}: {line.rstrip()}")
            if line.strip().startswith(_names(release, 1)[0]):
                release.upgrade(f"listedCount={node_count}")
    check(process.returncode == 0, f"`{command}` exited with {process.returncode}")
    _wait_for_list(release, node_count)


def _names(release, count):
    return [f"{NAME}-{number}.{NAME}.{release.namespace}.{DOMAIN}" for number in range(count)]


def _listed(node):
    return re.findall(r"(\S+)\|\S*\|11211", ask(node, "config get cluster"))


def _wait_for_list(release, count):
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
