name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Mondays: new advisories on dependencies, and the sanitizer.
    - cron: "0 5 * * 1"

permissions:
  contents: read

jobs:
  test:
    strategy:
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The versions of foreign programs that tests know are those of Debian 12.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - run: make check
      - run: make test

  frameworks:
    runs-on: ubuntu-latest
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: make test-frameworks

  minimum-rust-version:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal "$version"
          cargo "+$version" check --locked --bins

  instructions:
    runs-on: ubuntu-latest
    # The numbers are those of this compiler.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: make check-instructions

  sanitizer:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install --profile minimal nightly
      - run: make test-sanitizer

  dependencies:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
