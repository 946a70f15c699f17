"""The scenario for the example values with TLS and authentication."""

import time

from dns import CACHE_SECONDS, DOMAIN
from release import CHART, NAME, NO_PAUSE
from support import SCRATCH, SOURCE, check, run

EXAMPLE = SOURCE / "docs/examples/kubernetes-tls.yaml"
CREDENTIALS = """
key="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
openssl req -x509 $key -subj /CN=server -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
    -addext "subjectAltName=DNS:*.$1" -addext basicConstraints=CA:FALSE
rm ca.key
openssl rand -hex 32 > replication.password
"$2" --hash-password replication < replication.password >> users
echo 'user replication +@all' >> users
"""


def tls(release, topology):
    """Follows the steps in the example on a running release."""
    release.install(topology, NO_PAUSE)
    domain = f"{release.stateful_set()['spec']['serviceName']}.{release.namespace}.{DOMAIN}"
    directory = SCRATCH / release.namespace
    directory.mkdir()
    run("sh", "-ec", CREDENTIALS, "sh", domain, release.arguments.programs / "larderd", cwd=directory)
    release.kubectl("create", "secret", "generic", "cache-secrets", f"--from-file={directory}")
    release.helm("upgrade", "cache", SOURCE / CHART, "--reuse-values", "-f", EXAMPLE)
    release.wait_for_rollout()
    # The peers of the last pod need this long to find its address.
    time.sleep(CACHE_SECONDS + 45)

    larder = [
        *("larder", "--tls-ca", "/etc/larder/secrets/ca.crt", "--tls-server-name", f"{NAME}-0.{domain}"),
        *("--user", "replication", "--password-file", "/etc/larder/secrets/replication.password"),
    ]
    container = release.nodes()[0].main
    stats = container.run(*larder, "stats", "cluster")
    check(release.is_in_sync(stats), f"the nodes are not in sync:\n{stats}")
    container.run(*larder, "doctor")
