#!/bin/sh
# Writes the public items and the features of a source tree into a directory, for check_api.py.
#
# Usage: describe-api.sh SOURCE DIRECTORY, in the root of the repository.
set -eu

manifest=$1/Cargo.toml directory=$2
cargo=${CARGO:-cargo}

# Cargo would not run rustdoc while its HTML looks fresh.
rm -rf target/doc/larder* "$directory"
mkdir -p "$directory"
# A release gets today's profiles, so that it shares the checked dependencies.
sed -n '/^\[profile/,$p' Cargo.toml > "$directory/profiles.toml"
RUSTDOC=$PWD/scripts/rustdoc-json.sh $cargo doc --quiet --locked --no-deps --lib --manifest-path "$manifest" \
    --target-dir target --config "$directory/profiles.toml"
mv target/doc/larder*.json "$directory"
$cargo metadata --format-version 1 --no-deps --manifest-path "$manifest" > "$directory/metadata.json"
