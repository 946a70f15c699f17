"""A real etcd, API server, controller manager and scheduler, and a client for their API."""

import json
import os
import secrets
import ssl
import subprocess
import threading
import urllib.request

from network import GATEWAY
from support import SCRATCH, SOURCE, Failure, run, wait_for

SERVER = "https://127.0.0.1:6443"
CONTROLLERS = "deployment,disruption,endpointslice,garbagecollector,podgc,pvc-protection,replicaset,statefulset"


class ControlPlane:
    """The attributes `nodes`, `pods` and so on are mirrors of all objects of that kind."""

    def __init__(self, installation):
        self.directory = SCRATCH / "control-plane"
        self.directory.mkdir()
        (self.directory / "bin").mkdir()
        (self.directory / "bin/kubectl").symlink_to(SOURCE / "tests/kubernetes/kubectl.sh")
        self.token = secrets.token_hex()
        self.tls = None
        # For helm and kubectl, too. It keeps them away from the user's own clusters and proxies.
        self.environment = {
            "PATH": f"{self.directory}/bin:{installation}/bin:{os.environ['PATH']}",
            "HOME": str(self.directory),
            "KUBECONFIG": str(self.directory / "kubeconfig"),
        }
        self._start_api_server()
        self._start_controllers()
        self._start("kube-scheduler", "--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        self.nodes = Mirror(self, "/api/v1/nodes")
        self.pods = Mirror(self, "/api/v1/pods")
        self.services = Mirror(self, "/api/v1/services")
        self.config_maps = Mirror(self, "/api/v1/configmaps")
        self.secrets = Mirror(self, "/api/v1/secrets")
        self.claims = Mirror(self, "/api/v1/persistentvolumeclaims")
        self.deployments = Mirror(self, "/apis/apps/v1/deployments")
        self.stateful_sets = Mirror(self, "/apis/apps/v1/statefulsets")
        self.endpoint_slices = Mirror(self, "/apis/discovery.k8s.io/v1/endpointslices")

    def open(self, method, path, body=None):
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        data = None if body is None else json.dumps(body).encode()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls))
        return opener.open(urllib.request.Request(SERVER + path, data, headers, method=method))

    def request(self, method, path, body=None):
        with self.open(method, path, body) as response:
            return json.load(response)

    def endpoints(self, namespace, service):
        """Returns the ready endpoints of a Service."""
        return [
            endpoint
            for part in self.endpoint_slices.list(namespace)
            if part["metadata"]["labels"]["kubernetes.io/service-name"] == service
            for endpoint in part.get("endpoints") or []
            if endpoint["conditions"]["ready"]
        ]

    def _start(self, program, *options):
        with open(self.directory / f"{program}.log", "w") as log:
            subprocess.Popen([program, *options], cwd=self.directory, env=self.environment, stdout=log, stderr=log)

    def _start_api_server(self):
        (self.directory / "tokens").write_text(f"{self.token},test,test,system:masters\n")
        run(
            "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "server.key", "-out", "server.pem",
            "-subj", "/CN=kubernetes", "-addext", "subjectAltName=IP:127.0.0.1", cwd=self.directory,
        )
        self.tls = ssl.create_default_context(cafile=self.directory / "server.pem")
        self._start("etcd", "--data-dir=etcd")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            f"--advertise-address={GATEWAY}",
            "--endpoint-reconciler-type=none",
            "--tls-cert-file=server.pem",
            "--tls-private-key-file=server.key",
            "--token-auth-file=tokens",
            "--service-account-key-file=server.key",
            "--service-account-signing-key-file=server.key",
            f"--service-account-issuer={SERVER}",
            "--service-cluster-ip-range=10.96.0.0/24",
            # It would mount a token into pods, and no pod here uses the API.
            "--disable-admission-plugins=ServiceAccount",
        )
        try:
            wait_for("the API server", self._is_ready, timeout=300)
        except Failure as failure:
            raise Failure(f"{failure}:\n{(self.directory / 'kube-apiserver.log').read_text()[-3000:]}") from None

    def _is_ready(self):
        try:
            with self.open("GET", "/readyz"):
                return True
        except OSError:
            return False

    def _start_controllers(self):
        cluster = {"server": SERVER, "certificate-authority": "server.pem"}
        kubeconfig = self.directory / "kubeconfig"
        kubeconfig.touch(mode=0o600)
        kubeconfig.write_text(json.dumps({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }))
        self._start(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            "--leader-elect=false",
            "--secure-port=0",
            f"--controllers={CONTROLLERS}",
        )


class Mirror:
    """All objects of one kind. A watch keeps them current, so that polling them costs no request."""

    def __init__(self, control_plane, path):
        self.objects = {}
        threading.Thread(target=self._watch, args=(control_plane, path), daemon=True).start()

    def get(self, namespace, name):
        return self.objects.get((namespace, name))

    def list(self, namespace=None):
        return [item for key, item in self.objects.copy().items() if namespace in (None, key[0])]

    def _watch(self, control_plane, path):
        version = "0"
        while True:
            with control_plane.open("GET", f"{path}?watch=true&resourceVersion={version}") as events:
                for event in map(json.loads, events):
                    metadata = event["object"]["metadata"]
                    key = (metadata.get("namespace"), metadata["name"])
                    version = metadata["resourceVersion"]
                    if event["type"] == "DELETED":
                        del self.objects[key]
                    else:
                        self.objects[key] = event["object"]
