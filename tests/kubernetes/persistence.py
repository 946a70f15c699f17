"""Scenarios for a sharded cluster whose nodes keep their items on volumes."""

import json
import pathlib
import re
import time

from application import start_pod
from dns import CACHE_SECONDS
from release import NAME, NO_PAUSE, ask
from resize import resize_to
from support import check

CLIENT = pathlib.Path(__file__).with_suffix(".rb")
VOLUME = "persistence.size=1Gi"
# The client's values have 50 KB.
ITEMS_PER_MIB = 21


def update(release, flash_mib):
    """An update gives three full nodes new addresses, and keeps their items. A crash then brings back no deleted one."""
    release.install(VOLUME, NO_PAUSE, *([f"persistence.flashSize={flash_mib}Mi"] if flash_mib else []))
    client = Client(release)
    count = 4 * (64 + flash_mib) * ITEMS_PER_MIB
    client.do("store", count)
    for node in release.nodes():
        stats = ask(node, "stats")
        check(re.search(r"(evictions|extstore_objects_evicted) [1-9]", stats), f"{node.name} is not full")
        check(bool(re.search(r"extstore_objects_used [1-9]", stats)) == bool(flash_mib), f"{node.name} has {stats}")
    before = client.do("read", count)
    client.keeps_items(before, count, lambda: release.upgrade("podAnnotations.revision=second"))

    client.do("delete", count)
    for node in release.nodes():
        node.kill()
    client.await_replacement(lambda: release.kubectl("delete", "pod", *(node.name for node in release.nodes())))
    check(not client.do("read", count), "deleted items are back after a crash")


def resize_and_back(release):
    """The third node must not return with the items that it had before it was removed."""
    release.install(VOLUME, NO_PAUSE)
    client = Client(release)
    client.do("store", 600)
    resize_to(release, 2)
    check(len(client.do("delete", 300, release.servers[:2])) == 300, "items were lost")
    resize_to(release, 3)
    time.sleep(CACHE_SECONDS)
    found = client.do("read", 600)
    check(found == set(range(300, 600)), f"found {len(found)} items, from {min(found, default=None)} on")

    release.upgrade("replicaCount=2")
    release.wait_for("the deletion of one claim", lambda: len(_claims(release)) == 2, timeout=120)
    release.helm("uninstall", "cache")
    release.wait_for("the deletion of all claims", lambda: not _claims(release), timeout=120)


def add_volumes(release):
    """Follows the guide's steps for an existing release: once to add the volumes, and once to enlarge them."""
    def replace_stateful_set(cascade, *values):
        release.kubectl("delete", "statefulset", NAME, f"--cascade={cascade}")
        release.upgrade(*values)

    release.install(NO_PAUSE)
    client = Client(release)
    client.await_replacement(lambda: replace_stateful_set("background", VOLUME))
    stored = client.do("store", 600)
    claims = _claims(release)
    client.keeps_items(stored, 600, lambda: replace_stateful_set("orphan", "persistence.size=2Gi", "memoryLimit=128"))
    check(len(claims) == 3 and _claims(release) == claims, "the claims have changed")


class Client:
    """dalli, which hashes the names of the nodes."""

    def __init__(self, release):
        self.release = release
        self.container = start_pod(release).main
        # DNS may still deny that a new pod exists.
        time.sleep(CACHE_SECONDS)

    def do(self, action, count, servers=None):
        command = ["ruby", "-W0", "-e", CLIENT.read_text(), action, str(count), *(servers or self.release.servers)]
        return set(json.loads(self.container.run(*command)))

    def await_replacement(self, operation):
        old_nodes = self.release.nodes()
        old_addresses = {node.address for node in old_nodes}
        operation()
        self.release.wait_for("the old pods to stop", lambda: all(node.state == "gone" for node in old_nodes))
        for node in old_nodes:
            new = self.release.wait_for_pod(node.name, "ready")
            check(new.address not in old_addresses, f"{node.name} has an old address")
        time.sleep(CACHE_SECONDS)

    def keeps_items(self, before, count, operation):
        self.await_replacement(operation)
        kept = before & self.do("read", count)
        self.release.log(f"the client finds {len(kept)} of its {len(before)} items")
        check(len(kept) >= 0.99 * len(before) > 0, "too many items were lost")


def _claims(release):
    return {claim["metadata"]["uid"] for claim in release.control_plane.claims.list(release.namespace)}
