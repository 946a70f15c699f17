#!/bin/sh
# Boots a Debian with systemd as a process of this host, and runs units.sh in it. Its only network is its own loopback.
# Usage: boot.sh DISK PACKAGES [TEST...]. `make package-test` creates DISK, which stays unchanged, and the folder PACKAGES.
set -eu

command -v linux.uml > /dev/null || { echo "linux.uml is missing, install Debian's user-mode-linux" >&2; exit 1; }
disk=$(realpath "$1")
shared=$(mktemp -d)
trap 'rm -rf "$shared"' EXIT
cp "$2"/* "$(dirname "$0")/units.sh" "$(dirname "$0")/memory.py" "$(dirname "$0")"/../clients/pooled.* "$shared"
shift 2

# User-mode Linux has one virtual CPU, and switches between host processes at each system call. On a busy host, that is much
# faster if they all share a CPU.
cpu=$(taskset --cpu-list --pid $$ | sed 's/.*[ ,-]//')

# The kernel and systemd write to the first console, units.sh to the first serial line.
timeout --kill-after=10 3600 taskset --cpu-list "$cpu" linux.uml mem=512M uml_dir="$shared" hostfs="$shared" \
    ubd0="$shared/changes,$disk" root=/dev/ubda rw \
    con=null con0=null,fd:1 ssl=null ssl0=null,fd:3 \
    systemd.run="\"/shared/units.sh $*\"" systemd.run_success_action=poweroff systemd.run_failure_action=poweroff \
    3>&1 > "$shared/console" 2>&1 < /dev/null | tee "$shared/said"
if ! grep -q ^passed "$shared/said"; then
    tail -n 50 "$shared/console" >&2
    echo "the packages failed under systemd" >&2
    exit 1
fi
