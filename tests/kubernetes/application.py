"""Runs application.rb in a pod during an operation, and checks that it has lost no session."""

import contextlib
import json
import pathlib
import subprocess
import time

from dns import CACHE_SECONDS
from support import check

SCRIPT = pathlib.Path(__file__).with_suffix(".rb")


def start_pod(release, name="application"):
    """Starts a pod for clients, on a host that is never drained."""
    overrides = json.dumps({"spec": {"nodeName": "clients"}})
    release.kubectl("run", name, "--image=application", f"--overrides={overrides}")
    return release.wait_for_pod(name, "ready")


def settle(release):
    """Waits until the nodes are in sync, and until DNS can no longer hide any of them from a client."""
    release.wait_for_rollout()
    time.sleep(CACHE_SECONDS)
    release.wait_for_replication()


@contextlib.contextmanager
def keeping_sessions(release, pod=None, servers=None, logins_per_second=1):
    pod = pod or start_pod(release)
    settle(release)
    with running_application(release, pod, servers or release.servers, logins_per_second, first_logins=600):
        release.wait_for_replication()
        release.wait_for_delivery()
        yield


@contextlib.contextmanager
def running_application(release, pod, servers, logins_per_second, first_logins):
    container = pod.main
    command = ["ruby", "-e", SCRIPT.read_text(), str(first_logins), str(logins_per_second), *servers]
    with (
        open(container.log, "a") as log,
        container.spawn(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as process,
    ):
        check(process.stdout.readline(), "the application could not store its sessions")
        yield
        settle(release)
        output, _ = process.communicate()
    check(process.returncode == 0, "the application could not read its sessions")
    report = json.loads(output)
    release.log(f"the application reports {report}")
    check(report["sessions"], "no session was stored")
    check(report["missed_meanwhile"] == report["missing_at_end"] == 0, f"sessions were lost: {report}")
