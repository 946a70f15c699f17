#!/bin/sh
# Runs a tier of tests, and reports those that did not run. Rust's test harness would count them as passed.
#
#   test.sh quick                 the tests in tests/quick-tests.txt
#   test.sh quick ARGUMENT...     the tests that the arguments select, if their programs are installed
#   test.sh all [ARGUMENT...]     all tests; one fails if its program is missing
#
# The arguments go to `cargo test`.
set -eu

tier=$1
shift
cargo=${CARGO:-cargo}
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
    quick) ;;
    all) export LARDER_TEST_TIER=all ;;
    *) echo "unknown tier $tier; use quick or all" >&2 && exit 2 ;;
esac
listed=
if [ "$tier" = quick ] && [ $# = 0 ]; then
    listed=$(grep '^[a-z]' tests/quick-tests.txt)
    # shellcheck disable=SC2086 # Each name is one argument.
    set -- --test suite -- --exact $listed
fi
case " $* " in
    *' --lib '* | *' --test'[s\ =]* | *' --bin'[s\ =]*) ;;
    # Without a target, Cargo would also build the examples, and start rustdoc.
    *) set -- --tests "$@" ;;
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
grep -avE '^skipped: |^ +(Finished|Running) ' "$work/stderr" >&2 || true

echo "$(count ok) passed, $(count FAILED) failed, $(count skipped) skipped in whole or in part on this host."
sed -n 's/^test .* \.\.\. skipped, //p' "$work/results" | sort | uniq -c | sort -rn
if [ -n "$listed" ]; then
    echo "These were the quick tests. 'make test-all' runs all tests."
else
    echo "$(count ignored) slow tests are left to 'make release-check'."
fi

# The reasons of failures would otherwise be thousands of lines back.
[ -e "$work/passed" ] || { grep -a -A 12 ' panicked at ' "$work/results" >&2; exit 1; }
# The test harness accepts a name that matches nothing, as after a rename.
for name in $listed; do
    grep -aqF "test $name ... " "$work/results" || { echo "tests/quick-tests.txt: there is no test $name" >&2; exit 1; }
done
