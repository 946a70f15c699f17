"""Stands in for the kubelets of one namespace: volumes, sidecars, readiness probes, preStop hooks and grace periods.

It runs no liveness probes, enforces no resource limits, and restarts no container. A container that exits by itself
fails the scenario.
"""

import base64
import os
import threading
import time
import traceback

from container import Container
from network import PodNetwork
from support import SCRATCH, check, wait_for


class Kubelet:
    def __init__(self, control_plane, registry, scheduler, log):
        self.control_plane = control_plane
        self.registry = registry
        self.scheduler = scheduler
        self.log = log
        # Every pod that has existed, by UID.
        self.pods = {}
        self.errors = []
        self.is_stopped = False
        threading.Thread(target=self._follow, daemon=True).start()

    def raise_errors(self):
        check(not self.errors, "\n".join(self.errors))

    def stop(self):
        self.is_stopped = True
        for pod in list(self.pods.values()):
            pod.kill()

    def _follow(self):
        while not self.is_stopped:
            for manifest in self.control_plane.pods.list(self.scheduler.namespace):
                if manifest["metadata"]["uid"] not in self.pods:
                    pod = Pod(self, manifest)
                    self.pods[pod.uid] = pod
                    threading.Thread(target=self._run, args=(pod,), daemon=True).start()
            time.sleep(0.5)

    def _run(self, pod):
        try:
            pod.run()
        except Exception:  # noqa: BLE001 (the scenario's thread reports it)
            self.errors.append(f"{pod.name}: {traceback.format_exc()}")


class Pod:
    """`state` is pending, starting, ready, unready, terminating or gone."""

    def __init__(self, kubelet, manifest):
        self.kubelet = kubelet
        self.control_plane = kubelet.control_plane
        self.spec = manifest["spec"]
        self.name = manifest["metadata"]["name"]
        self.namespace = manifest["metadata"]["namespace"]
        self.uid = manifest["metadata"]["uid"]
        self.path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.directory = SCRATCH / "pods" / self.uid
        self.state = "pending"
        self.host = None
        self.network = None
        # Sidecars come first.
        self.containers = []
        self.is_killed = False
        self.has_kubelet = True

    @property
    def address(self):
        return self.network.address

    @property
    def main(self):
        return self.containers[-1]

    def kill(self):
        """Kills the containers, which stay down until the pod is replaced."""
        self.is_killed = True
        for container in self.containers:
            container.kill()

    def lose_host(self):
        """The pod stops answering, and nothing confirms its deletion."""
        self.has_kubelet = False
        self.kubelet.scheduler.hosts.remove(self.host)
        self.network.remove()
        self.kill()

    def is_deleted(self):
        manifest = self.control_plane.pods.get(self.namespace, self.name)
        return not manifest or manifest["metadata"]["uid"] != self.uid or "deletionTimestamp" in manifest["metadata"]

    def run(self):
        while not self.is_deleted():
            self.host = self.spec.get("nodeName") or self.kubelet.scheduler.select_host(self)
            if self.host:
                self._start()
                self._supervise()
                if self.has_kubelet:
                    self._terminate()
                break
            time.sleep(1)
        self._enter_state("gone")

    def _enter_state(self, state):
        self.state = state
        if not self.kubelet.is_stopped:
            self.kubelet.log(f"{self.name} is {state}")

    def _start(self):
        if "nodeName" not in self.spec and not self.kubelet.scheduler.is_real:
            binding = {"metadata": {"name": self.name}, "target": {"name": self.host}}
            self.control_plane.request("POST", f"{self.path}/binding", binding)
        self.network = PodNetwork()
        self.directory.mkdir(parents=True)
        self._update_volumes()
        for spec in self.spec.get("initContainers", []):
            check(spec.get("restartPolicy") == "Always", "the only supported init containers are sidecars")
        for spec in self.spec.get("initContainers", []) + self.spec["containers"]:
            self.containers.append(Container(self, spec, self.kubelet.registry.pull(spec["image"])))
            wait_for(f"the startup probe of {spec['name']}", self.containers[-1].has_started, timeout=120)
        self._report(is_ready=False)
        self._enter_state("starting")

    def _supervise(self):
        while not self.is_deleted():
            time.sleep(1)
            self._update_volumes()
            for container in self.containers:
                check(container.is_running() or self.is_killed, f"exited with {container.process.returncode}")
                container.update_readiness()
            is_ready = all(container.is_ready for container in self.containers)
            if is_ready != (self.state == "ready"):
                self._report(is_ready)
                self._enter_state("ready" if is_ready else "unready")

    def _terminate(self):
        self._enter_state("terminating")
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        for container in reversed(self.containers):
            container.stop(deadline)
        self.network.remove()
        self.control_plane.request("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def _report(self, is_ready):
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [condition]}
        self.control_plane.request("PATCH", f"{self.path}/status", {"status": status})

    def _update_volumes(self):
        group = self.spec.get("securityContext", {}).get("fsGroup", 0)
        for volume in self.spec.get("volumes", []):
            directory = self.directory / "volumes" / volume["name"]
            if not directory.exists():
                if claim := volume.get("persistentVolumeClaim"):
                    self._attach(claim["claimName"], directory)
                directory.mkdir(parents=True, exist_ok=True)
                os.chown(directory, 0, group)
                directory.chmod(0o2777 if {"emptyDir", "persistentVolumeClaim"} & volume.keys() else 0o2755)
            elif self._has_lost_source(volume):
                continue
            files, mode = self._files(volume)
            if "configMap" in volume:
                for path in directory.iterdir():
                    if path.name not in files:
                        path.unlink()
            for name, content in files.items():
                path = directory / name
                if not path.exists() or path.read_bytes() != content:
                    staged = directory / "..staged"
                    staged.write_bytes(content)
                    staged.chmod(mode)
                    staged.replace(path)

    def _attach(self, name, path):
        """A directory stands in for the volume of a claim. As with fsGroup, its files become writable for the group."""
        claim = wait_for(f"the claim {name}", lambda: self.control_plane.claims.get(self.namespace, name))
        volume = SCRATCH / "claims" / claim["metadata"]["uid"]
        volume.mkdir(parents=True, exist_ok=True)
        for file in volume.iterdir():
            file.chmod(file.stat().st_mode | 0o660)
        path.parent.mkdir(exist_ok=True)
        path.symlink_to(volume)

    def _files(self, volume):
        """Returns the contents of a volume's files by name, and their mode."""
        if source := volume.get("configMap"):
            if source.get("optional") and not self.control_plane.config_maps.get(self.namespace, source["name"]):
                return {}, None
            data = self._data(self.control_plane.config_maps, source["name"])
            return {name: text.encode() for name, text in data.items()}, source["defaultMode"]
        if source := volume.get("secret"):
            data = self._data(self.control_plane.secrets, source["secretName"])
            return {name: base64.b64decode(text) for name, text in data.items()}, source["defaultMode"]
        return {}, None

    def _has_lost_source(self, volume):
        """A running pod keeps the files of a required ConfigMap that has been deleted, as by `helm uninstall`."""
        source = volume.get("configMap")
        return source and not source.get("optional") and not self.control_plane.config_maps.get(self.namespace, source["name"])

    def _data(self, mirror, name):
        return wait_for(f"the volume source {name}", lambda: mirror.get(self.namespace, name))["data"]
