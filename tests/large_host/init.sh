#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the guest. It prepares the system, and then runs the commands that guest.py sends to the console.

# start_container NAME MIB ARGUMENT...: starts larderd as its image does, and prints its process ID.
start_container() {
    local name="$1" cgroup="/sys/fs/cgroup/$1"
    mkdir "$cgroup" && echo "$2M" > "$cgroup/memory.max" || return
    shift 2
    mkdir -p "/disk/$name" && chown larder "/disk/$name"
    (
        echo 0 > "$cgroup/cgroup.procs"
        # glibc counts the real cores, and allows eight arenas for each.
        export LARDER_CONFIG="/etc/larder/$name.conf" LD_PRELOAD=/lib/many_cores.so MALLOC_ARENA_MAX=512
        # shellcheck disable=SC2016 # The inner shell expands these.
        exec unshare -m sh -c 'mount --bind "$0" /var/lib/larder && exec start-stop-daemon -S -p /none -c larder -x /bin/larderd -- "$@"' \
            "/disk/$name" "$@"
    ) < /dev/null > "/tmp/$name.log" 2>&1 &
    echo $!
}

# Kills all containers and clients, and deletes their files.
clean_up() {
    kill -KILL -1
    wait
    local cgroup
    for cgroup in /sys/fs/cgroup/*/; do
        while [ -d "$cgroup" ] && ! rmdir "$cgroup" 2> /dev/null; do sleep 0.1; done
    done
    rm -rf /disk/node* /dev/shm/* /tmp/*
}

# Prints a line for each mapping of a process that has resident pages: KiB in all, resident and in huge pages, whether it
# is left out of core dumps, its address and its name.
mappings() {
    grep -E '^([0-9a-f]+-|Size|Rss|AnonHugePages|VmFlags)' "/proc/$1/smaps" | awk '
        $1 == "Size:" { size = $2; next }
        $1 == "Rss:" { resident = $2; next }
        $1 == "AnonHugePages:" { huge = $2; next }
        $1 == "VmFlags:" { if (resident > 0) print size, resident, huge, / dd/ ? 1 : 0, range, name; next }
        { range = $1; name = $6 }'
}

set -e
/bin/busybox --install -s /bin
mkdir -p /proc /sys /disk /tmp /var/lib/larder
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t devtmpfs devtmpfs /dev
mkdir /dev/shm
mount -t tmpfs -o size=100% tmpfs /dev/shm
echo +memory > /sys/fs/cgroup/cgroup.subtree_control
printf 'root:x:0:0::/:/bin/sh\nlarder:x:11211:11211::/:/bin/false\n' > /etc/passwd

# Unlike tmpfs, a RAM disk is charged to no container.
insmod /lib/brd.ko rd_nr=1 rd_size=1048576
mke2fs -b 4096 -i 1048576 /dev/ram0 > /dev/null
mount -t ext4 /dev/ram0 /disk

ip link set lo up
sysctl -q -w net.ipv4.ip_local_port_range='12000 65000'
# The default follows the host's memory. A small one would limit the sockets before their container does.
sysctl -q -w net.ipv4.tcp_mem='262144 262144 262144'
# shellcheck disable=SC3045 # BusyBox has this option.
ulimit -n 65536
stty -echo -onlcr
set +e

# Each reply ends with a line that has the exit status.
while printf '\n@status %d\n' $? && read -r command; do
    eval "$command" < /dev/null 2>&1
done
