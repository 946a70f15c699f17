"""Scenarios in which hosts are rebooted or die."""

from application import keeping_sessions
from release import CLUSTER, NO_PAUSE
from support import check


def dead_host(release, topology):
    """The first node's host loses power. Its pod is replaced once the guide's taint is set."""
    release.install(topology, NO_PAUSE)
    # A crash may lose the latest writes, so nobody logs in.
    with keeping_sessions(release, logins_per_second=0):
        pod = release.nodes()[0]
        pod.lose_host()
        # Kubernetes does this after five minutes, but no kubelet confirms the deletion.
        release.kubectl("delete", "pod", pod.name, "--wait=false")
        release.wait_for("the pod to be terminating", pod.is_deleted)
        release.kubectl("taint", "node", pod.host, "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
        check(release.wait_for_pod(pod.name, "ready").host != pod.host, "the new pod is on the dead host")


def spreading(release, across, zones):
    """With the real scheduler, a drained node waits for its host instead of moving next to another node."""
    values = release.scheduler.use_real_scheduler(zones)
    release.install(CLUSTER, NO_PAUSE, f"spreadAcross={across}", *values)
    with keeping_sessions(release):
        hosts = [node.host for node in release.nodes()]
        check(len(set(hosts)) == 3, f"the nodes are on {hosts}")
        pod = next(node for node in release.nodes() if node.host == release.scheduler.hosts[0])
        release.kubectl("drain", pod.host, "--delete-emptydir-data")
        release.wait_for_pod(pod.name, "pending")
        release.kubectl("wait", "pod", pod.name, "--for=condition=PodScheduled=false", "--timeout=120s")
        release.kubectl("uncordon", pod.host)
    check([node.host for node in release.nodes()] == hosts, "a node has moved")
