#!/bin/sh
# Runs the larderd of build.sh under qemu-user, which refuses a program for any other architecture.
exec qemu-aarch64 -L /usr/aarch64-linux-gnu "${0%/*}/../../target/arm/aarch64-unknown-linux-gnu/debug/larderd" "$@"
