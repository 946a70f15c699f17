#!/bin/bash
# Runs `make image-test`: builds the images, and runs image.sh and compose.sh with podman. Needs root.
# podman keeps its state in a temporary directory and in private namespaces, so the host's images and containers are not affected.
#
# Usage: image-test.sh ROOT PROGRAMS COMPOSE [TEST...]. See offline-images.sh for ROOT and PROGRAMS, and compose.sh for COMPOSE.
set -euo pipefail

podman_cgroups() {
    find /sys/fs/cgroup -depth -type d -path '*/libpod_parent*'
}

# podman leaves empty cgroups. The kernel refuses to remove any that are in use.
clean_up() {
    podman_cgroups | grep -Fvx --file "$scratch/cgroups" | xargs -r rmdir || true
    rm -rf "$scratch"
}

if [ $$ != 1 ]; then
    scratch=$(mktemp -d)
    podman_cgroups > "$scratch/cgroups"
    trap clean_up EXIT
    # When the script exits as process 1, the kernel ends all other processes and removes the mounts.
    TMPDIR=$scratch unshare --mount --pid --fork --kill-child --mount-proc "$0" "$@"
    exit
fi

root=$1 programs=$2 compose=$3
shift 3
scripts=$(dirname "$0")

isolate_podman() {
    local resolv_conf
    # With systemd-resolved, the file is in /run.
    resolv_conf=$(realpath /etc/resolv.conf)
    cp "$resolv_conf" "$TMPDIR/resolv.conf"
    mount -t tmpfs none /run
    [ -e "$resolv_conf" ] || install -D -m 644 "$TMPDIR/resolv.conf" "$resolv_conf"
    mount -t tmpfs none /dev/shm
    mkdir -p "$TMPDIR/containers" /var/lib/containers
    mount --bind "$TMPDIR/containers" /var/lib/containers

    export CONTAINERS_CONF=$TMPDIR/containers.conf
    cat > "$CONTAINERS_CONF" << END
[containers]
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
END
}

test_image() {
    "$scripts/image.sh" podman localhost/larder localhost/memcached "$@"
}

test_compose() {
    "$scripts/compose.sh" "$compose" "$@"
}

isolate_podman
"$scripts/offline-images.sh" "$root" "$programs"
if [ $# = 0 ]; then
    test_image
    test_compose
fi
for test in "$@"; do
    case $test in
    compose_*) test_compose "$test" ;;
    *) test_image "$test" ;;
    esac
done
