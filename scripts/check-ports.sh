#!/bin/sh
# Fails if a port of `make run` is taken, and prints the command for free ones. It runs before the build, which takes minutes.
#
# Usage: check-ports.sh OPTION..., with the options of larderd. As there, the last -p and the last --admin apply.
#
# The script reads the kernel's tables, so it never connects to the other server. larderd reports what it cannot see.
set -eu

# Whether a socket listens on this port of 127.0.0.1, or of all addresses.
is_taken() {
    case $1 in '' | 0* | *[!0-9]*) return 1 ;; esac
    grep -qsE "^ *[0-9]+: (0+|0100007F|0+FFFF00000100007F):$(printf %04X "$1") [0:]+ 0A " /proc/net/tcp /proc/net/tcp6
}

first_free() {
    candidate=$1
    while is_taken "$candidate"; do candidate=$((candidate + 1)); done
    echo "$candidate"
}

port='' admin='' others=''
while [ $# != 0 ]; do
    case $1 in
        -h | --help | -V | --version | --check-config | --print-config) exit 0 ;;
        -p | --port) port=${2-} && shift $(($# > 1)) ;;
        --admin) admin=${2-} && shift $(($# > 1)) ;;
        -p*) port=${1#-p} ;;
        --port=*) port=${1#*=} ;;
        --admin=*) admin=${1#*=} ;;
        # Another spelling may set a port, such as -vp or an abbreviation.
        -[ACFLMSWXZdkrv]*p* | --po | --por | --po=* | --por=*) exit 0 ;;
        *) others="$others$1 " ;;
    esac
    shift
done

for wanted in "$port" "${admin#127.0.0.1:}"; do
    is_taken "$wanted" || continue
    port=$(first_free 11311)
    admin_port=${admin##*:}
    if is_taken "$admin_port"; then admin=${admin%"$admin_port"}$(first_free 9151); fi
    cat >&2 << END
Port $wanted is in use, perhaps by memcached or its exporter. To run larderd beside it:

    make run ARGS="$others-p $port --admin $admin"

In every other terminal, point the client and the examples at that port first:

    export LARDER_SERVER=$port

END
    exit 1
done
