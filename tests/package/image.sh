#!/bin/bash
# Tests that IMAGE replaces MEMCACHED_IMAGE: each deployment runs on memcached first, then on larder with the same arguments and volume.
# The containers have no network but their own loopback.
#
# Usage: image.sh ENGINE IMAGE MEMCACHED_IMAGE [TEST...], where ENGINE is docker or podman.
set -euo pipefail

engine=$1 image=$2 memcached_image=$3
shift 3
# Name of the container and of its volume.
name=larder-image-test-$$

# podman would otherwise ask for more open files and processes than a restricted host allows.
run() {
    "$engine" run --ulimit "nofile=$(ulimit -Hn)" --ulimit nproc=4096 "$@"
}

remove_container() {
    "$engine" kill "$name" > /dev/null 2>&1 || true
    "$engine" rm --force "$name" > /dev/null 2>&1 || true
}

clean_up() {
    remove_container
    "$engine" volume rm --force "$name" > /dev/null 2>&1 || true
}

fail() {
    echo "failed: $current: $1" >&2
    "$engine" logs --tail 20 "$name" >&2 || true
    exit 1
}

# Runs a command of IMAGE in the network of the container.
client() {
    run --rm --interactive --network "container:$name" "$image" "$@"
}

# Retries a shell command in the network of the container until it succeeds.
await() {
    client timeout 120 sh -c "until $1; do sleep 0.2; done" < /dev/null > /dev/null 2>&1 || fail "timeout: $1"
}

# Replaces the container. The arguments are options of `run`, an image and its arguments.
start() {
    remove_container
    run --detach --name "$name" --hostname cache --network none --cap-drop ALL "$@" > /dev/null
    await 'nc -z 127.0.0.1 11211'
}

stop() {
    "$engine" kill --signal "$1" "$name" > /dev/null
    "$engine" wait "$name" > /dev/null
}

# Runs a shell command on the volume, which is /data.
on_volume() {
    run --rm --network none --user 0 --volume "$name:/data" "$image" sh -c "$1" || fail "$1"
}

assert_serves() {
    client sh -c 'larder set greeting hello && larder get greeting' < /dev/null | grep -x hello > /dev/null ||
        fail 'cannot store and read an item'
}

# Stores twice as much data as -m 64 holds, and waits until some of it is in the extstore file.
fill_extstore() {
    # shellcheck disable=SC2016 # for the shell in the container
    client sh -c 'for key in $(seq 256); do
        printf "set chunk:$key 0 0 500000\r\n" && head -c 500000 /dev/urandom && printf "\r\n"
    done | nc 127.0.0.1 11211' < /dev/null > /dev/null
    await 'echo stats | nc 127.0.0.1 11211 | grep "^STAT extstore_bytes_written [1-9]"'
}

# Loki's chart with persistence. It passes an option and its value as one argument.
loki() {
    local options=(--read-only --user 11211:11211 --volume "$name:/data")
    local arguments=('-m 64' '--extended=modern,track_sizes,ext_path=/data/file:1G,ext_wbuf_size=16' '-I 5m' '-c 16384' -v '-u 11211')
    start "${options[@]}" "$memcached_image" "${arguments[@]}"
    fill_extstore
    stop TERM
    start "${options[@]}" "$image" "${arguments[@]}"
    assert_serves
    fill_extstore
    stop TERM
    # Rollback.
    start "${options[@]}" "$memcached_image" "${arguments[@]}"
    assert_serves
}

memory_file() {
    local options=(--read-only --volume "$name:/data")
    local arguments=(-m 64 --memory-file=/data/memory_file)
    start "${options[@]}" "$memcached_image" "${arguments[@]}"
    assert_serves
    stop USR1
    on_volume 'test -s /data/memory_file.meta'
    start "${options[@]}" "$image" "${arguments[@]}"
    assert_serves
    stop USR1
    # Rollback, as docs/migrating.md describes it.
    on_volume 'rm -f /data/memory_file.meta'
    start "${options[@]}" "$memcached_image" "${arguments[@]}"
    assert_serves
}

# Zulip's compose file has a shell write the SASL files to the home directory. The volume holds the secret, or that directory.
zulip() {
    on_volume 'echo secret > /data/password'
    # shellcheck disable=SC2016 # for the shell in the container
    local command=(sh -euc '
        echo "mech_list: plain" > "$SASL_CONF_PATH"
        for host in "$HOSTNAME" localhost; do echo "zulip@$host:$(cat "$MEMCACHED_PASSWORD_FILE")"; done > "$MEMCACHED_SASL_PWDB"
        exec memcached -S')
    local options=(--volume "$name:/run/secrets" --env MEMCACHED_PASSWORD_FILE=/run/secrets/password
        --env SASL_CONF_PATH=/home/memcache/memcached.conf --env MEMCACHED_SASL_PWDB=/home/memcache/memcached-sasl-db)
    start "${options[@]}" "$image" "${command[@]}"
    assert_zulip_authenticates

    options+=(--volume "$name:/home/memcache")
    on_volume 'test ! -e /data/memcached-sasl-db'
    # No client authenticates here: unlike the official build, Debian's memcached ignores MEMCACHED_SASL_PWDB.
    start "${options[@]}" "$memcached_image" "${command[@]}"
    stop TERM
    on_volume 'test -s /data/memcached-sasl-db'
    start "${options[@]}" "$image" "${command[@]}"
    assert_zulip_authenticates
}

# shellcheck disable=SC2016 # for the shell in the container
assert_zulip_authenticates() {
    client sh -ec 'export LARDER_USER=zulip@localhost LARDER_PASSWORD=secret
        larder --binary set greeting hello
        test "$(larder --binary get greeting)" = hello
        ! LARDER_PASSWORD=wrong larder --binary get greeting 2> /dev/null' < /dev/null > /dev/null || fail 'authentication'
}

# What derived images and health checks expect of the official images.
# shellcheck disable=SC2016 # for the shell in the container
health_checks() {
    local checks=(
        'test "$(id -un):$(id -gn):$(id -u):$(id -g)" = memcache:memcache:11211:11211'
        'test "$HOME" = /home/memcache && touch "$HOME/file"'
        'test "$(pidof memcached) $(pidof larderd) $(pgrep -x memcached)" = "1 1 1"'
        'nc -z localhost 11211'
        'echo stats | nc 127.0.0.1 11211 | grep -q "^STAT pid 1"'
        'echo version | nc -vn -w 1 127.0.0.1 11211 2> /dev/null | grep -q ^VERSION'
        '! nc -z 127.0.0.1 11212'
        'docker-entrypoint.sh larder ping'
    )
    for arguments in '' '-m 32' 'memcached -m 32'; do
        # shellcheck disable=SC2086 # several words
        start --user memcache "$image" $arguments
        for check in "${checks[@]}"; do
            "$engine" exec "$name" timeout 60 sh -c "$check" > /dev/null || fail "with the arguments '$arguments': $check"
        done
    done
}

# Bitnami's README and chart pass options after run.sh. A Kubernetes `command` replaces the entry point with either script.
bitnami() {
    local options=(--read-only --user 1001 --env MEMCACHED_PASSWORD=secret --env MEMCACHED_CACHE_SIZE=32 --env MEMCACHED_THREADS=3)
    local arguments=('-m 48' --max-item-size=2m)
    for directory in '' /opt/bitnami/scripts/memcached; do
        start "${options[@]}" "$image" "$directory/run.sh" "${arguments[@]}"
        assert_bitnami_settings
        start "${options[@]}" --entrypoint "$directory/entrypoint.sh" "$image" "$directory/run.sh" "${arguments[@]}"
        assert_bitnami_settings
        start "${options[@]}" --entrypoint "$directory/run.sh" "$image" "${arguments[@]}"
        assert_bitnami_settings
    done
}

# The variables apply, the arguments override them, and the server is the process that gets the container's signals.
assert_bitnami_settings() {
    local settings
    settings=$("$engine" exec "$name" docker-entrypoint.sh larder stats settings) || fail 'cannot authenticate'
    for setting in "maxbytes +$((48 << 20))" "item_size_max +$((2 << 20))" 'num_threads +3' 'auth_enabled_sasl +yes'; do
        grep -Ex "$setting" <<< "$settings" > /dev/null || fail "no setting $setting in $settings"
    done
    [ "$("$engine" exec "$name" pgrep -x memcached)" = 1 ] || fail 'process 1 is not memcached'
}

trap clean_up EXIT
[ $# -gt 0 ] || set -- health_checks bitnami zulip loki memory_file
for current in "$@"; do
    "$engine" volume create "$name" > /dev/null
    on_volume 'chown 11211:11211 /data && touch /data/.keep'
    "$current"
    clean_up
    echo "$current"
done
echo passed
