#!/bin/sh
# Runs parts of the end-to-end suite against the larderd of build.sh.
set -eu

cargo=${CARGO:-cargo}
daemon=target/arm/aarch64-unknown-linux-gnu/debug/larderd
log=target/arm/tests.log
filters='arm::the_daemon arm::pymemcache transcripts::larderd stored_files::'

fail() {
    echo "error: $1" >&2
    exit 1
}

# A prefetch changes no reply, so only the machine code shows it. Libraries have prefetches of their own.
aarch64-linux-gnu-objdump --disassemble --no-show-raw-insn $daemon |
    awk '/>:$/ { is_store = /larder_store/ } is_store && $2 == "prfm" { found = 1 } END { exit !found }' ||
    fail "the store in $daemon has no prefetch instruction"

# QEMU 7 asks for as much memory as a mapped file is long, which the kernel refuses if the host has less.
skipped=
if qemu-aarch64 --version | grep -q 'version 7\.'; then
    skipped='--skip memory_files_of_large_limits'
    echo "Leaving out the memory files of large caches, which need a newer QEMU." >&2
fi

# This variable would leave out transcripts.
unset LARDER_CASE
# shellcheck disable=SC2086 # Each filter is one argument.
LARDER_TEST_TIER=all LARDER_DAEMON=$PWD/tests/arm/larderd.sh \
    $cargo test --locked --test suite -- --include-ignored --color never $skipped $filters | tee $log

grep -q '^test result: ok' $log || fail "the tests have failed"
# The test harness accepts a filter that matches nothing, as after a rename.
for filter in $filters; do
    grep -q "^test $filter.* ok\$" $log || fail "no test matches $filter"
done
