"""Tests that larderd keeps its memory limit on a host with 64 cores, cgroup v2 and transparent huge pages set to `always`.

The scenarios run one after the other in one emulated machine.
"""

import argparse
import functools
import pathlib
import resource
import sys
import tempfile
import time

import budget
import chart
import initramfs
import limits
from guest import Guest, GuestLost
from support import Failure, report


def scenarios(helm):
    """Returns functions of a guest by their names."""
    found = {}

    def add(name, function, **arguments):
        found[name] = functools.partial(function, **arguments)

    for mib in 128, 1024, 4096, 16384:
        add(f"chart-single-{mib}", chart.pods_survive, helm=helm, memory_limit=mib, is_pair=False)
        add(f"chart-pair-{mib}", chart.pods_survive, helm=helm, memory_limit=mib, is_pair=True)
    # This limit has the most shards of the smallest size.
    add("chart-single-32768", chart.pods_survive, helm=helm, memory_limit=32768, is_pair=False)
    add("lowered-limit", limits.lowered_limit_returns_memory)
    for mib in 128, 1024:
        add(f"auto-{mib}", limits.automatic_limit_survives, container_mib=mib)
    add("auto-memory-high", limits.automatic_limit_is_not_throttled, high_mib=128)
    # A small cache can be filled, and a large one has large tables.
    add("budget-pair", budget.pair, memory_limit=128)
    add("budget-copies", budget.copies, memory_limit=128)
    add("budget-flash", budget.flash, memory_limit=16384)
    add("budget-tls", budget.tls, memory_limit=128)
    add("budget-snapshot", budget.snapshot, memory_limit=128)
    add("budget-memory-file", budget.memory_file, memory_limit=16384)
    add("budget-idle-connections", budget.idle_connections, memory_limit=128)
    return found


def parse_arguments():
    def path(text):
        return pathlib.Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Scenarios: {', '.join(scenarios(None))}")
    parser.add_argument("filters", nargs="*", help="run only the scenarios whose name contains one of these")
    parser.add_argument("--packages", type=path, required=True, help="directory that unpack.sh has created")
    parser.add_argument("--helm", type=path, required=True, help="path of Helm")
    parser.add_argument("--programs", type=path, required=True, help="directory with larderd")
    arguments = parser.parse_args()
    for word in arguments.filters:
        if not any(word in name for name in scenarios(None)):
            parser.error(f"no scenario matches `{word}`")
    return arguments


def run_scenario(guest, name, scenario):
    """Returns whether the scenario has passed."""
    print(f"== {name}", flush=True)
    started = time.monotonic()
    has_passed = True
    try:
        scenario(guest)
    except Failure as failure:
        has_passed = False
        print(f"error: {name}: {failure}")
        for line in guest.attempt("tail -q -n 5 /tmp/*.log")[1].splitlines():
            report(line)
    guest.run("clean_up")
    report(f"{'passed' if has_passed else 'FAILED'} after {time.monotonic() - started:.0f} s")
    return has_passed


def main():
    arguments = parse_arguments()
    selected = {
        name: scenario for name, scenario in scenarios(arguments.helm).items()
        if any(word in name for word in arguments.filters or [""])
    }
    with tempfile.TemporaryDirectory() as directory:
        archive = initramfs.build(pathlib.Path(directory), arguments.packages, arguments.programs / "larderd")
        with Guest(arguments.packages, archive) as guest:
            print(guest.run("uname -sr && larderd --version"), end="")
            guest.check_huge_pages()
            failed = [name for name, scenario in selected.items() if not run_scenario(guest, name, scenario)]
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{len(selected) - len(failed)} passed, {len(failed)} failed, in {usage.ru_utime + usage.ru_stime:.0f} s of CPU time")
    if failed:
        sys.exit(f"failed: {' '.join(failed)}")


if __name__ == "__main__":
    try:
        main()
    except (Failure, GuestLost) as error:
        sys.exit(f"error: {error}")
