"""Stands in for the scheduler. Each namespace has hosts of its own, so that scenarios can drain them independently.

The real scheduler ignores these hosts, because they have no capacity and are tainted as not ready.
"""

import collections
import threading


class Scheduler:
    def __init__(self, control_plane, namespace):
        self.control_plane = control_plane
        self.namespace = namespace
        self.hosts = []
        # A scenario replaces this to keep pods pending.
        self.has_room = lambda pod: True
        self.assigned = collections.Counter()
        self.is_real = False
        self.lock = threading.Lock()

    def add_host(self):
        name = f"{self.namespace}-{len(self.hosts)}"
        self.control_plane.request("POST", "/api/v1/nodes", {"metadata": {"name": name}})
        self.hosts.append(name)

    def use_real_scheduler(self, zones):
        """Replaces the hosts with one for each entry of `zones`. Returns the Helm values that admit pods to them."""
        self.is_real = True
        self.hosts = [f"{self.namespace}-real-{number}" for number in range(len(zones))]
        for host, zone in zip(self.hosts, zones):
            metadata = {"name": host, "labels": {"kubernetes.io/hostname": host, "topology.kubernetes.io/zone": zone}}
            status = {"capacity": {"cpu": "16", "memory": "64Gi", "pods": "110"}}
            self.control_plane.request("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
            taints = [{"key": self.namespace, "effect": "NoSchedule"}]
            self.control_plane.request("PATCH", f"/api/v1/nodes/{host}", {"spec": {"taints": taints}})
        return [f"tolerations[0].key={self.namespace}", "tolerations[0].operator=Exists"]

    def select_host(self, pod):
        """Spreads the pods of a workload, and prefers new hosts. Returns None if the pod must stay pending."""
        if self.is_real:
            manifest = self.control_plane.pods.get(self.namespace, pod.name)
            return manifest and manifest["spec"].get("nodeName")
        if not self.has_room(pod):
            return None
        workload = pod.spec["containers"][0]["name"]
        with self.lock:
            host = min(filter(self._is_schedulable, reversed(self.hosts)), key=lambda host: self.assigned[host, workload])
            self.assigned[host, workload] += 1
        return host

    def _is_schedulable(self, host):
        node = self.control_plane.nodes.get(None, host)
        return not (node and node["spec"].get("unschedulable"))
