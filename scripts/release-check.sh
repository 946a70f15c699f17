#!/bin/sh
# Runs make targets one after the other, also after a failure, and prints a verdict for each.
#
# Usage: release-check.sh [--required] TARGET...
#
# A target that this host cannot run is skipped. With --required, the script then fails.
set -u

logs=target/release-check
cargo=${CARGO:-cargo}
required=false
if [ "$1" = --required ]; then
    required=true
    shift
fi

has() {
    command -v "$1" > /dev/null
}

# Prints what this host lacks for a target, if anything.
obstacles() {
    case $1 in
        check-dependencies)
            $cargo deny --version > /dev/null 2>&1 || echo "needs cargo-deny"
            ;;
        check-sharing)
            [ "$(uname -m)" = x86_64 ] || echo "needs x86-64"
            ;;
        test-arm)
            [ "$(uname -m)" = x86_64 ] || echo "needs x86-64"
            has rustup || echo "needs rustup"
            ;;
        image-test)
            [ -x "${COMPOSE:-}" ] || has micromamba || echo "needs micromamba or COMPOSE"
            ;;
        test-kubernetes)
            has micromamba || echo "needs micromamba"
            ;;
        test-large-host)
            [ "$(uname -m)" = x86_64 ] || echo "needs x86-64"
            [ -x "${HELM:-}" ] || has micromamba || echo "needs micromamba or HELM"
            ;;
        soak-pair | test-newest-haproxy)
            unshare --net --mount true 2> /dev/null || echo "needs root and network namespaces"
            ;;
    esac
    case $1 in
        image-test | package-test* | test-arm | test-frameworks | test-kubernetes | test-large-host | test-newest-haproxy)
            has apt-get || echo "needs Debian's packages"
            [ "$(id -u)" = 0 ] || has sudo || echo "needs root or sudo"
            ;;
    esac
}

# Prints the line of a log that best explains a failure: the first failed test or error, or else the last message.
cause() {
    grep -aE -m 1 '^test .* FAILED|panicked at|^error' "$1" || grep -avE '^make.* Error [0-9]+$|^$' "$1" | tail -n 1
}

record() {
    printf '%-8s %-20s %s\n' "$@" >> "$logs/summary.txt"
}

mkdir -p "$logs"
echo "LARDER_SEED=$LARDER_SEED LARDER_SCALE=$LARDER_SCALE" > "$logs/summary.txt"
trap 'echo; cat "$logs/summary.txt"' EXIT
trap 'exit 130' INT TERM
status=0
for target; do
    obstacle=$(obstacles "$target" | head -n 1)
    if [ -n "$obstacle" ]; then
        record skipped "$target" "$obstacle"
        if $required; then status=1; fi
        continue
    fi

    echo "== $target"
    log=$logs/$target.log
    start=$(date +%s)
    rm -f "$logs/.passed"
    { make --no-print-directory "$target" 2>&1 && touch "$logs/.passed"; } | tee "$log"
    duration="$(($(date +%s) - start)) s"
    if [ ! -e "$logs/.passed" ]; then
        record failed "$target" "$duration, see $log: $(cause "$log")"
        status=1
    elif skipped=$(grep -ac 'skipped: ' "$log"); then
        record passed "$target" "$duration, with $skipped skipped: see $log"
    else
        record passed "$target" "$duration"
    fi
done
exit $status
