name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # A tag publishes only what has been tested.
  test:
    runs-on: ubuntu-24.04
    container:
      image: rust:1-bookworm
      # debootstrap mounts file systems.
      options: --privileged
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          # `make test-upgrade` builds the earlier releases.
          fetch-depth: 0
      - name: The tag is the version, and the changelog has its date
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
          test "$GITHUB_REF_NAME" = "v$version"
          grep -qE "^## $version \([0-9]{4}-[0-9]{2}-[0-9]{2}\)$" CHANGELOG.md
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: make check
      - run: make test
      - run: make test-upgrade
      - run: make package-test

  build:
    needs: test
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, architecture: x86_64 }
          - { runner: ubuntu-24.04-arm, architecture: aarch64 }
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      # The packages need the oldest glibc that they should run with, that of Debian 12.
      - run: >
          docker run --rm -v "$PWD:/larder" -w /larder rust:1-bookworm
          sh -c 'git config --global --add safe.directory /larder && make package && chmod -R a+rX target/package'
      - name: Archive of the programs, manual pages and completions
        run: |
          name="larder-${GITHUB_REF_NAME#v}-${{ matrix.architecture }}"
          mkdir -p "release/$name"
          cp -r target/package/release/larder target/package/release/larderd target/package/share \
            README.md CHANGELOG.md LICENSE-* packaging/larderd.conf.example "release/$name"
          tar -C release -czf "release/$name.tar.gz" "$name"
          rm -r "release/$name"
          version="${GITHUB_REF_NAME#v}"
          cp "target/package/larder_$version"-*.deb "target/package/larder-$version"-*.rpm release
      - name: Image, for docker load
        run: |
          docker build -f packaging/docker/Dockerfile -t "larder:${GITHUB_REF_NAME#v}" .
          docker save "larder:${GITHUB_REF_NAME#v}" \
            | gzip > "release/larder-image-${GITHUB_REF_NAME#v}-${{ matrix.architecture }}.tar.gz"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: release-${{ matrix.architecture }}
          path: release

  publish:
    needs: build
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - run: helm package packaging/kubernetes/larder --destination release
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          path: release
          merge-multiple: true
      - run: cd release && sha256sum * > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes release/*
        env:
          GH_TOKEN: ${{ github.token }}
