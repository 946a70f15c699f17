"""Scenarios for the example that has HAProxy as a sidecar of the application."""

import pathlib
import subprocess
import time

from application import keeping_sessions, settle, start_pod
from release import NAME, NO_PAUSE, PAIR, ask
from support import SOURCE, check, run

EXAMPLE = SOURCE / "docs/examples/kubernetes-sidecar.yaml"
PAGES = pathlib.Path(__file__).with_name("pages.rb")
# To save CPU time, both the ephemeral ports and the load are divided by this.
SCALE = 50
PORTS = 28232 // SCALE
PAGES_PER_SECOND = 300 // SCALE


def failover(release):
    """Kills the primary, and replaces it later."""
    _install(release, "haproxy.replicas=0")
    pod = _wait_for_application(release, 2)[0]
    # Replication is asynchronous, so a crash may lose a login of the last moment.
    with keeping_sessions(release, pod, servers=["127.0.0.1:11211"], logins_per_second=0):
        primary, standby = release.nodes()
        primary.kill()
        time.sleep(20)
        check("STAT get_hits 0\n" not in ask(standby, "stats"), "the standby has served no session")
        release.kubectl("delete", "pod", primary.name)


def ports(release):
    """Three pods connect for every page, which is too much for one shared HAProxy, but not for their sidecars."""
    _install(release, "haproxy.replicas=1")
    release.kubectl("scale", "deployment/shop", "--replicas=3")
    with_sidecar = _wait_for_application(release, 3)
    without_sidecar = [start_pod(release, f"application-{number}") for number in range(3)]
    settle(release)
    for pod in release.pods():
        run(*pod.network.enter, "tee", "/proc/sys/net/ipv4/ip_local_port_range", input=f"32768 {32767 + PORTS}")
    failed_shared = _count_failed_pages(without_sidecar, NAME)
    failed_sidecar = _count_failed_pages(with_sidecar, "127.0.0.1")
    release.log(f"failed pages: {failed_shared} through the shared pod, {failed_sidecar} through the sidecars")
    check(failed_shared > 0, "the load is too low to exhaust the ports of the shared pod")
    check(failed_sidecar == 0, "pages failed through the sidecars")


def _install(release, *values):
    release.install(PAIR, NO_PAUSE, "haproxy.sidecar=true", *values)
    release.kubectl("apply", "-f", EXAMPLE)


def _wait_for_application(release, count):
    release.wait_for("the application", lambda: [pod.state for pod in release.pods("shop-.*")] == ["ready"] * count)
    return release.pods("shop-.*")


def _count_failed_pages(pods, host):
    command = ["ruby", "-e", PAGES.read_text(), host, str(PAGES_PER_SECOND)]
    processes = [pod.main.spawn(*command, stdout=subprocess.PIPE) for pod in pods]
    return sum(int(process.communicate()[0]) for process in processes)
