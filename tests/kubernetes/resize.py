"""Scenarios for the chart's resize.sh."""

import json
import os
import pathlib
import signal
import subprocess
import time

from application import settle, start_pod
from discovery import wait_for_list
from dns import CACHE_SECONDS, DOMAIN
from release import CHART, NAME, NO_PAUSE, SHARDED
from support import SOURCE, check

CLIENT = pathlib.Path(__file__).with_suffix(".rb")


def resize(release, topology):
    """Goes from three nodes to five and then to two, under the traffic of a discovery client. One run is killed."""
    release.install(topology, NO_PAUSE)
    container = start_pod(release).main
    wait_for_list(release, 3)
    if topology == SHARDED:
        # DNS may still deny that a new pod exists.
        time.sleep(CACHE_SECONDS)
    else:
        settle(release)
    first_nodes = release.nodes()[:2]
    command = ["ruby", "-e", CLIENT.read_text(), f"{NAME}-discovery.{release.namespace}.{DOMAIN}"]
    with (
        open(container.log, "a") as log,
        container.spawn(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log) as client,
    ):
        check(client.stdout.readline(), "the application could not store its keys")
        status = _run(release, 5, kill_at="the new node list is published")
        check(status == -signal.SIGKILL, f"resize.sh exited with {status} before its interruption")
        resize_to(release, 5)
        resize_to(release, 2)
        output, _ = client.communicate()
    check(client.returncode == 0, "the application has failed")
    report = json.loads(output)
    release.log(f"the application reports {report}")
    check(report["sizes"] == [3, 4, 5, 4, 3, 2] and report["misses"] == report["stale"] == 0, f"keys were lost: {report}")
    check(release.nodes() == first_nodes, "a pod was replaced")


def resize_empty(release):
    """An empty cluster has nothing to migrate. A plain upgrade must still change the list afterwards."""
    release.install(SHARDED)
    # DNS may still deny that a new pod exists.
    time.sleep(CACHE_SECONDS)
    check(_run(release, 4, "--no-such-option") != 0, "resize.sh accepted an unknown option")
    resize_to(release, 4)
    resize_to(release, 2)
    resize_to(release, 2)
    release.upgrade("replicaCount=3")
    release.wait_for_rollout()
    wait_for_list(release, 3)


def resize_to(release, count):
    check(_run(release, count) == 0, "resize.sh has failed")
    values = json.loads(release.helm("get", "values", "cache", "--all", "--output=json"))
    check(values["replicaCount"] == count and not values["listedCount"], f"Helm has the values {values}")
    release.wait_for_rollout()
    wait_for_list(release, count)


def _run(release, count, *options, kill_at=None):
    command = [
        *("bash", SOURCE / CHART / "resize.sh", "cache", str(count)),
        *(f"--namespace={release.namespace}", "--placement=dalli", "--refresh=20", *options),
    ]
    with subprocess.Popen(
        ["timeout", "900", *command], env=release.control_plane.environment, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, process_group=0,
    ) as process:
        for line in process.stdout:
            release.log(f"resize.sh {count}: {line.rstrip()}")
            if kill_at and kill_at in line:
                os.killpg(process.pid, signal.SIGKILL)
    return process.returncode
