#!/bin/sh
# Cross-builds larderd for aarch64 in target/arm.
#
# It uses the dev profile, which builds fastest and keeps assertions and overflow checks.
set -eu

cargo=${CARGO:-cargo}
target=aarch64-unknown-linux-gnu
# A standard library works only with the compiler that built it, so conda-forge provides both.
conda_version=1.94.0
conda_toolchain=$PWD/target/arm/rust-$conda_version

has_standard_library() {
    [ -d "$("${RUSTC:-rustc}" --print target-libdir --target $target)" ]
}

install_conda_toolchain() {
    if ! command -v micromamba > /dev/null; then
        echo "test-arm needs Rust's standard library for $target, which rustup or micromamba can install" >&2
        exit 1
    fi
    micromamba create --quiet --yes --root-prefix "$PWD/target/micromamba" --prefix "$conda_toolchain" \
        --override-channels --channel conda-forge --no-deps \
        rust=$conda_version rust-std-$target=$conda_version rust-std-x86_64-unknown-linux-gnu=$conda_version
    touch "$conda_toolchain/.ready"
}

if ! has_standard_library && command -v rustup > /dev/null; then
    rustup target add $target || echo "Continuing with a toolchain from conda-forge." >&2
fi
if ! has_standard_library; then
    [ -e "$conda_toolchain/.ready" ] || install_conda_toolchain
    cargo=$conda_toolchain/bin/cargo
    export RUSTC="$conda_toolchain/bin/rustc"
fi

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
$cargo build --locked --no-default-features --bin larderd --target $target --target-dir target/arm
