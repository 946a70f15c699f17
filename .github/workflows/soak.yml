name: Soak

on:
  schedule:
    - cron: "0 1 * * 0"
  workflow_dispatch:
    inputs:
      seed:
        description: Seed of a run to repeat; a fresh one if empty

permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        # The parts of `make soak`. GitHub cancels a job after six hours.
        target:
          - fuzz
          - soak-store
          - soak-simulations
          - soak-cluster
          - soak-pair
          - soak-traffic
          - soak-cold-traffic
          - soak-refill
          - soak-retention
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The test network needs namespaces. ci.yml explains the other options.
      options: --init --privileged --tmpfs /dev/shm:rw,exec,size=4g
    env:
      # Rerunning a failed job repeats its seed.
      LARDER_SEED: ${{ inputs.seed || github.run_id }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: git config --global --add safe.directory "$PWD"
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
      - run: make ${{ matrix.target }}
      - if: failure() && matrix.target == 'fuzz'
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: fuzz-crashes
          path: tests/fuzz/artifacts
