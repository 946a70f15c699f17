"""Stands in for the scheduler. Each namespace has hosts of its own, so that scenarios can drain them independently."""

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
        self.lock = threading.Lock()

    def add_host(self):
        name = f"{self.namespace}-{len(self.hosts)}"
        self.control_plane.request("POST", "/api/v1/nodes", {"metadata": {"name": name}})
        self.hosts.append(name)

    def select_host(self, pod):
        """Spreads the pods of a workload, and prefers new hosts. Returns None if the pod must stay pending."""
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
