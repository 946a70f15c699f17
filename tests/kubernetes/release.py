"""What a scenario works with: a namespace and the Helm release `cache` in it."""

import re
import socket

from dns import DOMAIN
from kubelet import Kubelet
from scheduler import Scheduler
from support import SOURCE, log, run, wait_for

CHART = "packaging/kubernetes/larder"
NAME = "cache-larder"
PAIR = "pair=true"
CLUSTER = "replication.rules={session:=dalli}"
SHARDED = "replicaCount=3"
# Saves time where the pause between pods is not under test. Keeping the sessions is harder without it.
NO_PAUSE = "minReadySeconds=0"


class Release:
    def __init__(self, control_plane, registry, arguments, namespace):
        self.control_plane = control_plane
        self.arguments = arguments
        self.namespace = namespace
        # The addresses that Helm has told clients to use.
        self.servers = []
        control_plane.request("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        self.scheduler = Scheduler(control_plane, namespace)
        for _ in range(3):
            self.scheduler.add_host()
        self.kubelet = Kubelet(control_plane, registry, self.scheduler, self.log)

    def log(self, message):
        log(f"{self.arguments.inside.name} {self.namespace}", message)

    def helm(self, *words):
        return self._run("helm", *words)

    def kubectl(self, *words):
        return self._run("kubectl", *words)

    def install(self, *values, source=SOURCE):
        """Installs the chart, and waits until its pods are ready."""
        self.begin_installation(*values, source=source)
        self.wait_for_rollout()

    def begin_installation(self, *values, source=SOURCE):
        notes = self.helm("install", "cache", source / CHART, *_set("memoryLimit=64", *values, *self.arguments.set))
        names = re.findall(rf"^ +(\S+\.{DOMAIN}:11211)$", notes, re.MULTILINE)
        self.servers = [name for name in names if re.match(rf"{NAME}-\d+\.", name)] or names

    def upgrade(self, *values):
        self.helm("upgrade", "cache", SOURCE / CHART, "--reuse-values", *_set(*values))

    def stateful_set(self):
        return self.control_plane.request("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/{NAME}")

    def policy(self):
        return self.stateful_set()["spec"]["podManagementPolicy"]

    def pods(self, pattern=".*"):
        """Returns the existing pods whose name matches, ordered by name."""
        pods = [pod for pod in list(self.kubelet.pods.values()) if pod.state != "gone" and re.fullmatch(pattern, pod.name)]
        return sorted(pods, key=lambda pod: pod.name)

    def nodes(self):
        """Returns the pods of larderd."""
        return self.pods(rf"{NAME}-\d+")

    def wait_for(self, description, condition, timeout=900):
        def check_pods_first():
            self.kubelet.raise_errors()
            return condition()

        return wait_for(description, check_pods_first, timeout)

    def wait_for_pod(self, pattern, state):
        def matches():
            return [pod for pod in self.pods(pattern) if pod.state == state and not pod.is_deleted()]

        return self.wait_for(f"{pattern} to be {state}", matches)[0]

    def wait_for_rollout(self):
        """Waits until all pods are of the current revision, and ready."""
        generation = self.stateful_set()["metadata"]["generation"]

        def is_complete():
            stateful_set = self.control_plane.stateful_sets.get(self.namespace, NAME)
            return (
                stateful_set
                and stateful_set["metadata"]["generation"] >= generation
                and all(map(_is_rolled_out, [stateful_set, *self.control_plane.deployments.list(self.namespace)]))
                and all(pod.state == "ready" and not pod.is_deleted() for pod in self.pods())
            )

        # The controller can wait twice minReadySeconds before each of three pods, and a hook takes up to 150 seconds.
        self.wait_for("the rollout", is_complete, timeout=1200)

    def wait_for_replication(self):
        """Waits until each node is in sync with all others."""
        self.wait_for("replication", lambda: all(self.is_in_sync(ask(node, "stats cluster")) for node in self.nodes()), 180)

    def wait_for_delivery(self):
        """Waits until each node has sent its changes. A link that is in sync can still lack the latest ones."""
        for node in self.nodes():
            self.wait_for("delivery", lambda node=node: not re.search(r"waiting +[1-9]", ask(node, "stats cluster")), 180)

    def is_in_sync(self, stats):
        """Whether a node with these `stats cluster` is in sync with all others."""
        return len(re.findall(r"(?:pair_state|:copies) +current\b", stats)) == len(self.nodes()) - 1

    def container_logs(self):
        return "\n".join(
            f"--- {pod.name} ({pod.state}), {container.spec['name']}\n" + "\n".join(container.log.read_text().splitlines()[-20:])
            for pod in list(self.kubelet.pods.values())
            for container in pod.containers
        )

    def _run(self, program, *words):
        self.log(" ".join([program, *map(str, words)]).replace(f"{SOURCE}/", ""))
        return run(program, "--namespace", self.namespace, *words, env=self.control_plane.environment)


def ask(pod, request):
    """Returns the reply to a text request."""
    with socket.create_connection((pod.address, 11211), timeout=60) as connection:
        connection.sendall(f"{request}\r\nquit\r\n".encode())
        return connection.makefile().read()


def _set(*values):
    return [f"--set={value}" for value in values]


def _is_rolled_out(workload):
    status = workload["status"]
    counts = [status.get(name, 0) for name in ("replicas", "updatedReplicas", "readyReplicas")]
    return status.get("observedGeneration") == workload["metadata"]["generation"] and set(counts) == {workload["spec"]["replicas"]}
