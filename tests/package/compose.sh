#!/bin/bash
# Runs the Compose files of packaging/docker as docs/containers.md describes, with podman as the engine.
# image-test.sh provides podman's configuration and the images.
#
# Usage: compose.sh COMPOSE [TEST...], where COMPOSE is the program docker-compose.
set -euo pipefail

# The files publish port 11211, and podman adds a bridge and firewall rules, so the tests get their own network.
if [ $$ != 1 ]; then
    exec unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi

program=$1
shift
packaging=$(dirname "$0")/../../packaging/docker
sessions=600
scratch=$(mktemp -d)
export DOCKER_HOST=unix://$scratch/podman.sock DOCKER_CONFIG=$scratch COMPOSE_PROGRESS=quiet COMPOSE_FILE=
# This network has no upstream name server. podman's DNS server would stall while it asks one for a stopped container's name.
export AARDVARK_NO_PROXY=1

compose() {
    "$program" "$@"
}

clean_up() {
    [ -z "$COMPOSE_FILE" ] || compose down --volumes --timeout 0
    COMPOSE_FILE=
}

fail() {
    echo "failed: $current: $1" >&2
    grep -v 'systemd connection' "$scratch/podman.log" >&2 || true
    compose logs --tail 20 >&2 || true
    exit 1
}

# Retries a command until it succeeds.
await() {
    local deadline=$((SECONDS + 120))
    until "$@" > /dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timeout: $*"
        sleep 0.5
    done
}

# podman leaves this to systemd. The interval is that of compose-pair.yaml.
run_health_checks() {
    while sleep 5; do
        podman ps --quiet | xargs -r -n 1 podman healthcheck run || true
    done > /dev/null 2>&1
}

# Creates or updates services, and waits until they are healthy.
up() {
    compose up --detach --no-build --wait --wait-timeout 120 "$@" || fail "up $*"
}

# Starts all services of a Compose file.
start() {
    # podman would otherwise ask for more processes than a restricted host allows.
    {
        echo 'services:'
        compose --file "$packaging/$1" config --services | sed 's/.*/  &: {ulimits: {nproc: 4096}}/'
    } > "$scratch/limits.yaml"
    COMPOSE_FILE=$packaging/$1:$scratch/limits.yaml
    up
}

# Sends the requests on standard input to the published port, as a program on the host does, and prints the replies.
request() {
    local connection
    exec {connection}<> /dev/tcp/127.0.0.1/11211 || return
    { cat && echo quit; } | sed 's/$/\r/' >&"$connection"
    timeout 10 tr -d '\r' <&"$connection"
    exec {connection}>&-
}

# Succeeds if the node that serves the clients has this field in `stats cluster`.
serving_node_has() {
    request <<< 'stats cluster' | grep -x "STAT $1 $2"
}

# Writes all sessions with a one-word value.
store_sessions() {
    local stored
    stored=$(seq -f "set session:%g 0 0 ${#1}"$'\n'"$1" $sessions | request | grep -cx STORED) || true
    [ "$stored" = $sessions ] || fail "stored $stored of $sessions sessions"
}

assert_sessions() {
    local found
    found=$(seq -f 'get session:%g' $sessions | request | grep -cx "$1") || true
    [ "$found" = $sessions ] || fail "$2: $found of $sessions sessions have the value $1"
}

standby_has_all_sessions() {
    compose exec -T standby larder stats | grep -Ex "curr_items +$sessions"
}

# Other services connect to cache:11211. The argument is a service that has the client.
assert_reachable_from() {
    compose exec -T "$1" larder --server cache:11211 ping > /dev/null || fail "$1 cannot reach cache:11211"
}

compose_single() {
    start compose.yaml
    assert_reachable_from cache
    store_sessions first
    assert_sessions first 'after the start'
}

compose_pair() {
    start compose-pair.yaml
    await serving_node_has pair_role primary
    await serving_node_has pair_state current
    assert_reachable_from standby
    store_sessions first
    # Replication is asynchronous.
    await standby_has_all_sessions

    compose kill primary
    await serving_node_has pair_role standby
    assert_sessions first 'after the failover'
    store_sessions second

    compose start primary
    await serving_node_has pair_role primary
    assert_sessions second 'after the failback'

    # An upgrade. The image is the same, so Compose must be told to replace the containers.
    up --no-deps --force-recreate primary standby
    await serving_node_has pair_role primary
    assert_sessions second 'after the upgrade'
}

trap 'clean_up; rm -rf "$scratch"' EXIT
current=podman
ip link set lo up
podman system service --time 0 "$DOCKER_HOST" 2> "$scratch/podman.log" &
await test -S "$scratch/podman.sock"
run_health_checks &

[ $# -gt 0 ] || set -- compose_single compose_pair
for current in "$@"; do
    "$current"
    clean_up
    echo "$current"
done
echo passed
