#!/bin/sh
# Runs a tier of tests, and reports those that did not run. Rust's test harness would count them as passed.
#
#   test.sh basic [ARGUMENT...]   quick tests that need no third-party programs; writes the names of the others to a file
#   test.sh rest                  the tests in that file
#   test.sh all [ARGUMENT...]     both
#
# The arguments go to `cargo test`.
set -eu

tier=$1
shift
cargo=${CARGO:-cargo}
left=target/tests-left.txt
export LARDER_TEST_TIER=all
# Incremental state slows down the first build, which is the only one for most users.
export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}"
# The end-to-end tests share one process, and together need more than the usual soft limit of 1,024 open files.
# shellcheck disable=SC3045 # dash, bash and BusyBox have these options.
files=$(ulimit -Hn) && ulimit -Sn "$files"
# Most tests wait for servers, not for the processor. On many cores, a low limit of open files is reached first.
threads=$(($(nproc) * 5 / 2))
threads_max=$((files / 256 + 1))
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((threads < threads_max ? threads : threads_max))}"

case $tier in
    basic)
        LARDER_TEST_TIER=basic
        rm -f "$left"
        ;;
    rest)
        [ -s "$left" ] || { echo "$left is missing or empty: run 'make test' first" >&2; exit 1; }
        # shellcheck disable=SC2046 # Each name is one argument.
        set -- --tests -- --exact $(cat "$left")
        ;;
esac

work=target/test-output.$$
mkdir -p "$work"
trap 'rm -r "$work"' EXIT
trap 'exit 130' INT TERM
touch "$work/stderr" "$work/results"

# Corrects the output of the harness. A test that skips itself has written its reason to standard error by then.
mark_skipped() {
    while IFS= read -r line; do
        case $line in
            'test result: '*) continue ;;
            'test '*' ... ok')
                name=${line#test }
                name=${name% ... ok}
                if note=$(grep -aF -m 1 "skipped: $name: " "$work/stderr"); then
                    line="test $name ... skipped, ${note#*"skipped: $name: "}"
                fi
                ;;
        esac
        printf '%s\n' "$line"
    done
}

count() {
    grep -ac "^test .* \.\.\. $1" "$work/results" || true
}

$cargo test --locked --no-run "$@"
{
    $cargo test --locked --no-fail-fast "$@" 2>> "$work/stderr" && touch "$work/passed"
} | mark_skipped | tee "$work/results"
grep -avE '^skipped: |^ +(Finished|Running|Doc-tests) ' "$work/stderr" >&2 || true

deferred='skipped, left to make test-all: '
skipped=$(($(count skipped) - $(count "$deferred")))
echo "$(count ok) passed, $(count FAILED) failed, $skipped skipped in whole or in part on this host."
sed -n "/$deferred/d; s/^test .* \.\.\. skipped, //p" "$work/results" | sort | uniq -c | sort -rn

case $tier in
    basic)
        sed -n "s/^test \(.*\) \.\.\. $deferred.*/\1/p" "$work/results" > "$left"
        echo "$(count ignored) slow tests are left to 'make release-check'."
        echo "$(count "$deferred") tests are left to 'make test-all', because they need:"
        sed -n "s/^test .* \.\.\. $deferred//p" "$work/results" | sort | uniq -c | sort -rn
        ;;
    rest)
        [ "$(count '')" -eq "$(wc -l < "$left")" ] || { echo "not every test in $left has run" >&2; exit 1; }
        ;;
esac
# The reasons of failures would otherwise be thousands of lines back.
[ -e "$work/passed" ] || { grep -a -A 12 ' panicked at ' "$work/results" >&2; exit 1; }
