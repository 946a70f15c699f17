"""Runs the arguments of the Helm chart's pods in containers with their memory limit."""

import json
import re

from node import Node, address
from support import SOURCE, check, report, run
from workload import fill, page_tables_mib, start_up, wait_for_replication

DOMAIN_PATTERN = r"[\w-]+\.[\w-]+\.default\.svc\.cluster\.local"


def render(helm, memory_limit, is_pair):
    """Returns the manifests of the nodes."""
    values = f"memoryLimit={memory_limit},{'pair=true' if is_pair else 'replicaCount=1'}"
    return run(helm, "template", "cache", SOURCE / "packaging/kubernetes/larder", "--namespace=default", "--set", values,
               "--show-only=templates/cache.yaml")


def start_pods(guest, manifests):
    arguments = [json.loads(text) for text in re.findall(r'".*"', re.search(r" args:\n((?: +- .*\n)+)", manifests)[1])]
    container_mib = int(re.search(r" limits:\n +memory: (\d+)Mi\n", manifests)[1])
    hosts = sorted(set(re.findall(DOMAIN_PATTERN, manifests)))
    guest.write("/etc/hosts", "\n".join(f"{address(number)} {host} {host}." for number, host in enumerate(hosts)))
    if node_list := re.search(r" nodes: \|\n +(\S+)\n", manifests):
        guest.write("/etc/larder/cluster/nodes", node_list[1])
    return [
        Node(guest, number, container_mib, [argument.replace("$(POD_NAME)", host.split(".")[0]) for argument in arguments])
        for number, host in enumerate(hosts)
    ]


def pods_survive(guest, helm, memory_limit, is_pair):
    nodes = start_pods(guest, render(helm, memory_limit, is_pair))
    check(len(nodes) == (2 if is_pair else 1), f"found {len(nodes)} pods in the manifests")
    start_up(nodes, memory_limit, workers=min(64, memory_limit // 32))
    check(guest.memory_mib() > nodes[0].container_mib, "the container is larger than the guest")
    fill(nodes[0], memory_limit)
    if is_pair:
        wait_for_replication(nodes, share=0.8)
    guest.run_khugepaged()

    for node in nodes:
        usage = node.usage()
        report(f"{node.name}: {usage}, container {node.container_mib} MiB")
        check(usage.cache_in_huge_pages > 0, "the cache has no huge pages")
        # Take from the container what the rest of a full cache would take. The kernel then decides whether the pod fits.
        unfilled = max(0, memory_limit - usage.cache)
        node.resize_container(node.container_mib - unfilled - page_tables_mib(unfilled))
    guest.run("sleep 1")
    for node in nodes:
        node.check_alive()
        check(node.stat("curr_items") > 0, f"{node.name} has lost its items")
