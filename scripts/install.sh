#!/bin/sh
# Installs what a make target lacks, from Debian's packages. No other part of the build runs apt.
#
# Usage: install.sh SUBJECT.... The `case` near the end lists the subjects.
#
# A package is never removed. Without apt or sudo, the script prints the command for root, and fails.
set -eu

cargo=${CARGO:-cargo}
sudo=
[ "$(id -u)" = 0 ] || sudo=sudo
missing=

has() {
    (PATH=$PATH:/usr/sbin && command -v "$1") > /dev/null
}

# need PROGRAM [PACKAGE...]: the packages are missing unless the program exists. By default, they have the same name.
need() {
    has "$1" && return
    [ $# = 1 ] || shift
    missing="$missing $*"
}

# need_if_fails PACKAGES COMMAND...
need_if_fails() {
    packages=$1
    shift
    "$@" > /dev/null 2>&1 || missing="$missing $packages"
}

need_packages() {
    for package; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2> /dev/null)" = installed ] || missing="$missing $package"
    done
}

# `make run` and `make test` can run at the same time: one waits for the other.
run_apt() {
    flock "$0" $sudo env DEBIAN_FRONTEND=noninteractive apt-get -qy -o DPkg::Lock::Timeout=600 -o APT::Sandbox::User=root "$@"
}

install_missing() {
    [ -n "$missing" ] || return 0
    if ! has apt-get || ! has "${sudo:-apt-get}"; then
        echo "larder needs more packages. On Debian, run as root: apt-get update && apt-get install --no-install-recommends$missing" >&2
        exit 1
    fi
    echo "To build or test larder, make now installs these packages and their dependencies with ${sudo:+sudo }apt-get:$missing" >&2
    run_apt update
    # shellcheck disable=SC2086 # Each package is one argument.
    run_apt install --no-remove --no-install-recommends $missing
    # Debian enables a service when it is installed, but tests start their own, and `make run` needs memcached's port.
    for package in $missing; do
        case $package in
            haproxy | memcached) [ ! -d /run/systemd/system ] || $sudo systemctl disable --now "$package" ;;
        esac
    done
    missing=
}

require_rust() {
    oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "${0%/*}/../Cargo.toml")
    found=$($cargo --version 2> /dev/null) || found=
    version=${found#* }
    printf '%s\n' "$oldest" "${version%% *}" | sort -cV 2> /dev/null && return
    echo "larder needs Rust $oldest or newer, but found ${found:-no working cargo}. Run 'rustup update', or see https://rustup.rs" >&2
    exit 1
}

require_node() {
    oldest=$(sed -n 's/.*"node": ">=\([0-9]*\)".*/\1/p' "${0%/*}/../tests/clients/package.json")
    found=$(node --version 2> /dev/null) || found=
    printf '%s\n' "v$oldest" "$found" | sort -cV 2> /dev/null && return
    echo "These checks need Node.js $oldest or newer, but found ${found:-no working node}. See https://nodejs.org" >&2
    exit 1
}

# Debian's Rust is too old, so only the C compiler is installed, and nothing on other distributions.
install_compilers() {
    rustup_programs=${CARGO_HOME:-${HOME:-}/.cargo}/bin
    if ! has "${cargo%% *}" && [ -x "$rustup_programs/cargo" ]; then
        echo "Rust is installed, but PATH lacks $rustup_programs" >&2
        exit 1
    fi
    require_rust
    need cc gcc libc6-dev
    if [ "${DISTRIBUTION:-$(sed -n 's/^ID=//p' /etc/os-release 2> /dev/null)}" = debian ]; then install_missing; fi
    missing=
    has cc || { echo "larder needs a C compiler named cc. Install gcc or clang." >&2; exit 1; }
}

for subject; do
    case $subject in
        rust) install_compilers ;;
        package-lists) run_apt update ;;
        arm) need_packages binutils-aarch64-linux-gnu gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user ;;
        debootstrap | pkg-config | python3 | valgrind | zstd) need "$subject" ;;
        dpkg-dev) need dpkg-shlibdeps dpkg-dev ;;
        libssl-dev) need_if_fails 'pkg-config libssl-dev' pkg-config --exists openssl ;;
        linters)
            need shellcheck
            require_node
            ;;
        nodejs) require_node ;;
        python3-venv) need_if_fails python3-venv python3 -c 'import ensurepip, venv' ;;
        python-compilers) need_packages g++ libmemcached-dev python3-dev zlib1g-dev ;;
        test-programs)
            for program in chromium gsasl haproxy memcached openssl strace; do need "$program"; done
            need ip iproute2
            need memccapable libmemcached-tools
            need nc netcat-openbsd
            need systemd-analyze systemd
            need systemd-socket-activate systemd
            need_if_fails libsasl2-modules sh -c 'ls /usr/lib/*/sasl2/libplain.so'
            need_if_fails 'ruby ruby-dalli' ruby -rdalli -e 0
            need_if_fails 'php-cli php-memcached' php --ri memcached
            ;;
        frameworks)
            need_packages curl php-cli php-memcache php-memcached puma ruby-byebug ruby-connection-pool ruby-dalli \
                ruby-listen ruby-rails
            ;;
        kubernetes-tests)
            for program in haproxy openssl python3; do need "$program"; done
            need ip iproute2
            need_if_fails 'ruby ruby-dalli' ruby -rdalli -e 0
            ;;
        large-host-tests)
            for program in openssl python3; do need "$program"; done
            need cc gcc libc6-dev
            need strip binutils
            ;;
        podman) need_packages aardvark-dns iproute2 iptables netavark podman runc ;;
        virtual-machine)
            need linux.uml user-mode-linux
            need mke2fs e2fsprogs
            ;;
        *)
            echo "install.sh: unknown subject: $subject" >&2
            exit 2
            ;;
    esac
done
install_missing
