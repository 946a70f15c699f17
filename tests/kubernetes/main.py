"""Tests the Helm chart against a real API server and controllers. Needs root.

Each Kubernetes version gets a process with its own network, mount and PID namespaces, which take all other processes
and files with them when it exits. Scenarios mostly wait, so all of them run at once.
"""

import argparse
import concurrent.futures
import os
import pathlib
import subprocess
import sys
import time
import traceback

import network
from control_plane import ControlPlane
from dns import NameServer
from images import Registry
from release import Release
from scenarios import SCENARIOS
from support import SCRATCH, Failure, log, run

# Seconds between the starts of two scenarios. Installing all at once overloads two cores, and clients then time out.
STAGGER = 30


def parse_arguments():
    def directory(text):
        return pathlib.Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Scenarios: {', '.join(SCENARIOS)}")
    parser.add_argument("filters", nargs="*", help="run only the scenarios whose name contains one of these")
    parser.add_argument("--kubernetes", type=directory, action="append", required=True,
                        help="directory with Kubernetes and Helm in bin/; repeat it for each version")
    parser.add_argument("--programs", type=directory, required=True, help="directory with larderd and larder")
    parser.add_argument("--previous", type=directory, required=True, help="source tree of the previous release")
    parser.add_argument("--previous-programs", type=directory, required=True, help="its larderd and larder")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a value for each installation")
    parser.add_argument("--inside", type=directory, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    for word in arguments.filters:
        if not any(word in name for name in SCENARIOS):
            parser.error(f"no scenario matches `{word}`")
    return arguments


def run_scenario(release):
    """Returns whether the scenario has passed."""
    try:
        SCENARIOS[release.namespace](release)
        release.kubelet.raise_errors()
    except Exception as error:  # noqa: BLE001 (the other scenarios go on)
        reason = str(error) if isinstance(error, Failure) else traceback.format_exc()
        release.log(f"FAILED: {reason}\n{release.container_logs()}")
        return False
    finally:
        release.kubelet.stop()
    release.log("passed")
    return True


def run_version(arguments):
    if os.getpid() != 1:
        sys.exit("--inside is only for the test's own namespaces")
    os.umask(0o022)
    run("mount", "-t", "tmpfs", "-o", "mode=755", "scratch", SCRATCH)
    network.create_bridge()
    registry = Registry(arguments.programs, arguments.previous, arguments.previous_programs)
    control_plane = ControlPlane(arguments.inside)
    control_plane.request("POST", "/api/v1/nodes", {"metadata": {"name": "clients"}})
    NameServer(control_plane)

    results = {}
    with concurrent.futures.ThreadPoolExecutor(len(SCENARIOS)) as executor:
        for name in SCENARIOS:
            if any(word in name for word in arguments.filters or [""]):
                results[name] = executor.submit(run_scenario, Release(control_plane, registry, arguments, name))
                time.sleep(STAGGER)
    failed = [name for name, result in results.items() if not result.result()]
    version = control_plane.request("GET", "/version")["gitVersion"]
    log(f"Kubernetes {version}", f"{len(results) - len(failed)} passed, {len(failed)} failed {' '.join(failed)}")
    return not failed


def run_all_versions(arguments):
    if os.geteuid() != 0:
        sys.exit("this test needs root, to create namespaces")
    # If this process dies, so does unshare, and with it everything in the PID namespace.
    isolate = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    # One version at a time: two control planes with all their pods overload two cores.
    statuses = [
        subprocess.call([*isolate, sys.executable, "-B", *sys.argv, f"--inside={installation}"])
        for installation in arguments.kubernetes
    ]
    return not any(statuses)


if __name__ == "__main__":
    arguments = parse_arguments()
    has_passed = run_version(arguments) if arguments.inside else run_all_versions(arguments)
    sys.exit(0 if has_passed else 1)
