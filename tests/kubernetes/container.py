"""Runs a container's rendered command as its user, in a chroot with its volumes and in the network of its pod."""

import contextlib
import http.client
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import time

import dns
from support import SCRATCH, check

# Bind-mounts each SOURCE on its TARGET, and executes the command. The mounts disappear with the command.
MOUNT_AND_EXECUTE = 'while [ "$1" != -- ]; do mount --rbind "$1" "$2" || exit; shift 2; done; shift; exec "$@"'
PATH = "/usr/local/bin:/usr/sbin:/usr/bin"


class Container:
    def __init__(self, pod, spec, image):
        self.pod = pod
        self.spec = spec
        self.image = image
        self.root = pod.directory / "containers" / spec["name"]
        self.log = pod.directory / f"{spec['name']}.log"
        self.environment = {"PATH": PATH, **{variable["name"]: self._value(variable) for variable in spec.get("env", [])}}
        self.is_ready = False
        self.failed_probes = 0
        self.next_probe = 0
        self._create_root()
        self._allow_exec()
        words = spec.get("command", image.entrypoint) + spec.get("args", [])
        words = [re.sub(r"\$\((\w+)\)", lambda match: self.environment[match[1]], word) for word in words]
        with open(self.log, "w") as log:
            self.process = self.spawn(*words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0)

    def run(self, *command):
        """Like `kubectl exec`."""
        process = self.spawn(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=600)
        check(process.returncode == 0, f"`{' '.join(command)}` in {self.pod.name} exited with {process.returncode}:\n{output}")
        return output

    def spawn(self, *command, **options):
        return subprocess.Popen([*self._enter(), *command], env=self.environment, text=True, **options)

    def is_running(self):
        return self.process.poll() is None

    def has_started(self):
        return "startupProbe" not in self.spec or self._passes(self.spec["startupProbe"])

    def update_readiness(self):
        probe = self.spec.get("readinessProbe")
        if not probe or not self.is_running():
            self.is_ready = self.is_running()
        elif time.monotonic() >= self.next_probe:
            self.next_probe = time.monotonic() + probe["periodSeconds"]
            self.failed_probes = 0 if self._passes(probe) else self.failed_probes + 1
            self.is_ready = self.failed_probes < (probe["failureThreshold"] if self.is_ready else 1)

    def stop(self, deadline):
        hook = self.spec.get("lifecycle", {}).get("preStop")
        if hook and self.is_running():
            self.run(*hook["exec"]["command"])
        self.process.send_signal(self.image.stop_signal)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(deadline - time.monotonic())
        self.kill()

    def kill(self):
        if self.is_running():
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def _value(self, variable):
        if "value" in variable:
            return variable["value"]
        fields = {"metadata.name": self.pod.name, "metadata.namespace": self.pod.namespace, "status.podIP": self.pod.address}
        return fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]

    def _create_root(self):
        self.mounts = {"/usr": "/usr", "/usr/local/bin": self.image.programs, "/dev": "/dev", "/proc": "/proc"}
        for mount in self.spec.get("volumeMounts", []):
            self.mounts[mount["mountPath"]] = self.pod.directory / "volumes" / mount["name"]
        for path in ["/etc/larder", *self.mounts]:
            (self.root / path.lstrip("/")).mkdir(parents=True, exist_ok=True)
        for name in ("bin", "lib", "lib64", "sbin"):
            (self.root / name).symlink_to(f"usr/{name}")
        (self.root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        (self.root / "etc/resolv.conf").write_text(dns.resolv_conf(self.pod.namespace))
        if self.image.config:
            shutil.copyfile(self.image.config, self.root / "etc/larder/larderd.conf")
            self.environment |= {"LARDER_CONFIG": "/etc/larder/larderd.conf", "LARDER_VERBOSE": "1"}

    def _allow_exec(self):
        """Writes the script with which kubectl.sh enters the container."""
        script = SCRATCH / "exec" / self.pod.namespace / self.pod.name / self.spec["name"]
        script.parent.mkdir(parents=True, exist_ok=True)
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        script.write_text(f'exec env -i {shlex.join([*variables, *self._enter()])} "$@"\n')

    def _enter(self):
        context = self.pod.spec.get("securityContext", {}) | self.spec.get("securityContext", {})
        user = f"{context.get('runAsUser', 65534)}:{context.get('runAsGroup', 65534)}"
        mounts = [word for target, source in self.mounts.items() for word in (str(source), f"{self.root}{target}")]
        return [
            *self.pod.network.enter,
            *("unshare", "--mount", "sh", "-c", MOUNT_AND_EXECUTE, "sh", *mounts, "--"),
            *("chroot", f"--userspec={user}", f"--groups={context.get('fsGroup', '')}", str(self.root)),
        ]

    def _passes(self, probe):
        if "exec" in probe:
            return self.spawn(*probe["exec"]["command"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).wait() == 0
        action = probe.get("httpGet") or probe["tcpSocket"]
        ports = {port.get("name"): port["containerPort"] for port in self.spec.get("ports", [])}
        address = (self.pod.address, ports.get(action["port"], action["port"]))
        try:
            if "tcpSocket" in probe:
                socket.create_connection(address, probe["timeoutSeconds"]).close()
                return True
            with contextlib.closing(http.client.HTTPConnection(*address, probe["timeoutSeconds"])) as connection:
                connection.request("GET", action["path"], headers={"User-Agent": "kube-probe/1"})
                return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
