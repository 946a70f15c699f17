#!/bin/sh
# Cross-builds larderd for aarch64 in target/arm.
#
# It uses the dev profile, which builds fastest and keeps assertions and overflow checks.
set -eu

target=aarch64-unknown-linux-gnu
[ -d "$("${RUSTC:-rustc}" --print target-libdir --target $target)" ] || rustup target add $target

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
${CARGO:-cargo} build --locked --no-default-features --bin larderd --target $target --target-dir target/arm
