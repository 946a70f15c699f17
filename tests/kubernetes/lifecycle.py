"""Scenarios in the life of a release: installation, updates, rollbacks and drains."""

import time

from application import keeping_sessions, running_application, settle, start_pod
from dns import CACHE_SECONDS
from release import CHART, CLUSTER, NAME, NO_PAUSE, PAIR, SHARDED
from support import SOURCE, check

HELM_TIMEOUT = 300
# In seconds. A stopping pod keeps serving for STOP_DELAY, in addition to the pause.
SHORT_PAUSE = 60
STOP_DELAY = {PAIR: 30, CLUSTER: 60}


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


def crashing_update(release):
    """The new standby crashes soon after it is ready. The update must not have stopped the primary by then."""
    release.install(PAIR, f"minReadySeconds={SHORT_PAUSE}")
    with keeping_sessions(release):
        primary, standby = _update_first_pod(release)
        crash = time.monotonic() + SHORT_PAUSE / 3
        release.wait_for("the crash", lambda: primary.is_deleted() or time.monotonic() > crash)
        check(not primary.is_deleted(), "the update stopped the primary before the new standby had stayed ready")
        standby.kill()
        release.wait_for_pod(standby.name, "unready")
        release.helm("rollback", "cache")
        release.kubectl("delete", "pod", standby.name)
    check(not primary.is_deleted(), "the primary was replaced")


def single_pause(release, topology, policy):
    """An update pauses either before it deletes a pod or in its preStop hook. A later eviction pauses in the hook."""
    release.install(topology, "replicaCount=2", f"minReadySeconds={SHORT_PAUSE}", f"podManagementPolicy={policy}")
    last, _ = _update_first_pod(release)
    ready = time.monotonic()
    release.wait_for(f"the deletion of {last.name}", last.is_deleted)
    waited = time.monotonic() - ready
    release.log(f"the controller waited {waited:.0f} s")
    has_waited = waited > SHORT_PAUSE - 5
    check(has_waited or policy == "Parallel", "the controller did not wait")
    check(_hook_pauses(release, last, topology) != has_waited, "the update did not pause exactly once")
    release.wait_for_rollout()
    time.sleep(SHORT_PAUSE)
    _, updated = release.nodes()
    release.kubectl("delete", "pod", updated.name, "--wait=false")
    check(_hook_pauses(release, updated, topology), "the evicted pod did not pause")


def drain_during_update(release):
    """An eviction does not wait for minReadySeconds, so an outdated pod must still pause after a new one."""
    release.install(PAIR)
    primary, _ = _update_first_pod(release)
    # The hook must see that the standby is new, and not merely fail to reach it.
    time.sleep(CACHE_SECONDS)
    release.kubectl("delete", "pod", primary.name, "--wait=false")
    check(_hook_pauses(release, primary, PAIR), "the evicted pod did not pause")


def scale_up(release):
    """An upgrade that replaces no pod must not delay new ones, but it must not end the pause of a running update."""
    release.install(CLUSTER, "replicaCount=2")
    old_nodes = release.nodes()
    release.upgrade("replicaCount=3")
    check(not release.stateful_set()["spec"].get("minReadySeconds"), "the new pod has to wait")
    release.wait_for_rollout()
    check(not any(node.is_deleted() for node in old_nodes), "a pod was replaced")
    release.upgrade("memoryLimit=128")
    release.wait_for("the update", lambda: release.stateful_set()["status"].get("updatedReplicas", 0) < 3)
    release.upgrade()
    check(release.stateful_set()["spec"].get("minReadySeconds") == 90, "repeating the upgrade ended the pause")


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
        pause = release.stateful_set()["spec"].get("minReadySeconds", 0)
        check(pause == 90, f"the pause after a new pod is {pause} s")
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


def _update_first_pod(release):
    """Begins an update of two nodes. Returns the outdated pod and the new one, as soon as that is ready."""
    last, first = release.nodes()
    release.upgrade("memoryLimit=128")
    release.wait_for(f"the deletion of {first.name}", first.is_deleted)
    return last, release.wait_for_pod(first.name, "ready")


def _hook_pauses(release, pod, topology):
    release.wait_for(f"the deletion of {pod.name}", pod.is_deleted)
    deleted = time.monotonic()
    release.wait_for(f"{pod.name} to stop", lambda: pod.state == "gone")
    took = time.monotonic() - deleted
    release.log(f"{pod.name} took {took:.0f} s to stop")
    check(took > STOP_DELAY[topology] - 5, f"{pod.name} stopped too early")
    return took > STOP_DELAY[topology] + SHORT_PAUSE - 5


def _arguments(pod):
    return pod.spec["containers"][0].get("args", [])
