"""Scenarios in the life of a release: installation, updates, rollbacks and drains."""

import time

from application import keeping_sessions, running_application, settle, start_pod
from release import CHART, CLUSTER, NAME, NO_PAUSE, SHARDED
from support import SOURCE, check

HELM_TIMEOUT = 300


def install(release, topology):
    """Installs the chart with its default timing. Users log in from the moment that the first pod is ready."""
    pod = start_pod(release)
    started = time.monotonic()
    release.begin_installation(topology)
    release.wait_for_pod(f"{NAME}-0", "ready")
    with running_application(release, pod, release.servers, logins_per_second=10, first_logins=0):
        release.wait_for_rollout()
        took = time.monotonic() - started
        release.log(f"the installation took {took:.0f} s")
        check(took < HELM_TIMEOUT, "the installation exceeded Helm's timeout")
        settle(release)
    release.nodes()[0].main.run("larder", "doctor")


def update(release, topology):
    release.install(topology)
    with keeping_sessions(release):
        old_nodes = release.nodes()
        release.upgrade("memoryLimit=128")
        release.wait_for_rollout()
        check(all(node.state == "gone" for node in old_nodes), "a pod was not replaced")


def rollback(release, topology):
    """An update raises the memory limit, but only the first new pod finds a host. The user rolls back."""
    release.install(topology, NO_PAUSE)
    with keeping_sessions(release):
        *_, second, first = release.nodes()
        release.scheduler.has_room = lambda pod: pod.name == first.name or "--memory-limit=128" not in _arguments(pod)
        release.upgrade("memoryLimit=128")
        pending = release.wait_for_pod(second.name, "pending")
        release.helm("rollback", "cache")
        # The user takes a while to notice the pending pod. This outlasts any preStop hook.
        time.sleep(75)
        if not pending.is_deleted():
            release.kubectl("delete", "pod", pending.name)
        release.wait_for_rollout()
        check(all("--memory-limit=64" in _arguments(node) for node in release.nodes()), "a pod was not rolled back")


def drain(release, topology):
    """Replaces one host after another, as fast as the disruption budgets allow."""
    release.install(topology, NO_PAUSE)
    with keeping_sessions(release):
        old_pods = release.pods(f"{NAME}-.*")
        for host in dict.fromkeys(pod.host for pod in old_pods):
            release.scheduler.add_host()
            release.kubectl("drain", host, "--delete-emptydir-data")
        check(all(pod.is_deleted() for pod in old_pods), "a pod was not evicted")


def upgrade(release, topology):
    """Upgrades from the previous release's chart and image, and then follows the guide to make rollbacks safe."""
    release.install(topology, source=release.arguments.previous)
    with keeping_sessions(release):
        old_nodes = release.nodes()
        release.helm("upgrade", "cache", SOURCE / CHART, "--reuse-values", "--dry-run=server")
        release.helm("upgrade", "cache", SOURCE / CHART)
        hook = old_nodes[0].main.spec["lifecycle"]["preStop"]["exec"]["command"]
        pause = int(hook[-1]) + release.stateful_set()["spec"].get("minReadySeconds", 0)
        check(pause == (150 if topology == CLUSTER else 120), f"the pause between the old pods is {pause} s")
        release.wait_for_rollout()
        nodes = release.nodes()
        check(all(old.main.image != new.main.image for old, new in zip(old_nodes, nodes)), "a pod has the old image")

        release.kubectl("delete", "statefulset", NAME, "--cascade=orphan")
        release.upgrade()
        check(release.policy() == "OrderedReady", "the new StatefulSet is not OrderedReady")
    check(release.nodes() == nodes, "replacing the StatefulSet restarted a pod")


def change_rules(release):
    """The policy for a new StatefulSet depends on the rules, but Kubernetes rejects a change to an existing one."""
    release.install(SHARDED)
    release.upgrade(CLUSTER)
    check(release.policy() == "Parallel", "adding a rule changed the policy")
    release.kubectl("delete", "statefulset", NAME, "--cascade=orphan")
    release.upgrade()
    release.upgrade("replication.rules=null")
    check(release.policy() == "OrderedReady", "removing the rule changed the policy")


def _arguments(pod):
    return pod.spec["containers"][0].get("args", [])
