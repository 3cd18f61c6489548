# Runs the random tests with fresh seeds. A failure prints the seed that replays it.
# Also checks the model of doubt, the advisories of dependencies, and the API of kvd-client against the last release,
# and runs the tutorial on other platforms.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The same as in ci.yaml and .ci/release. Only the fuzzers use the nightly compiler.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: rustup toolchain install nightly --profile minimal && cargo install --locked cargo-fuzz
      - run: sudo apt-get update && sudo apt-get install -y haproxy nginx-light spin strace
      - run: >-
          curl -fsSL https://github.com/etcd-io/etcd/releases/download/v3.7.5/etcd-v3.7.5-linux-amd64.tar.gz |
          tar -xz --strip-components=1 -C "$RUNNER_TEMP"
      # The other targets of `make nightly` have their own jobs, because a job may take at most six hours.
      # Ubuntu 24.04 restricts user namespaces, so only root can run the tests that need namespaces.
      - run: >-
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN"
          TEST_NEEDS="namespaces,time namespaces,tmpfs,nginx"
          make nightly NIGHTLY="test sim parity damage fuzz model slow-clusters hogs proxies" ETCD="$RUNNER_TEMP/etcd"

  cpus:
    strategy:
      fail-fast: false
      matrix:
        count: [1, 64]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: sudo apt-get update && sudo apt-get install -y nginx-light
      # Ubuntu 24.04 restricts user namespaces, so only root can run the tests that need namespaces.
      - run: >-
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN"
          TEST_NEEDS="namespaces,time namespaces,tmpfs,nginx"
          make nightly NIGHTLY=test-cpus-${{ matrix.count }}

  growth:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      # Creating cgroups requires root.
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" make growth

  year:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: make year

  incidents:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: sudo apt-get update && sudo apt-get install -y faketime nftables
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" make incidents

  virtual-machine:
    runs-on: ubuntu-24.04
    # The guest runs Debian 12, so the programs must be built with its glibc. Building the guest requires mounts.
    container:
      image: docker.io/library/rust:bookworm
      options: --privileged
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          # The job `upgrade` builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: apt-get update && apt-get install -y e2fsprogs mmdebstrap qemu-system-x86
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$PWD"
      - run: make machine

  # These checks of .ci/run depend on the runner's kernel and processor, so they block neither a change nor a release.
  machine:
    strategy:
      fail-fast: false
      matrix:
        check: [kubernetes, volumes, instructions]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/released builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: >-
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN"
          KVD_CI_COMPLETE=1 KVD_CI_ONLY=${{ matrix.check }} .ci/run

  # Otherwise a broken PGO build, package or image would be noticed only after a release is tagged.
  programs:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/dist upgrades from the packages of earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring debootstrap rpm
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/release build-programs package
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" .ci/release try-packages
      - run: .ci/release build-image try-image

  targets:
    strategy:
      fail-fast: false
      matrix:
        target: [planted, aarch64, portable, oldest-rust]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - if: matrix.target == 'aarch64'
        run: sudo apt-get update && sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
      - run: make ${{ matrix.target }}

  # The only job that links and runs the programs on a Mac.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: cargo build --locked --profile quick -p kvd -p kvctl -p kvutl
      - run: tests/foreign/guides --tutorial target/quick

  check:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: advisories, tool: cargo-deny@0.19.0 }
          - { target: semver, tool: cargo-semver-checks@0.52.0 }
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          # `make semver` takes the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: ${{ matrix.tool }}
      - run: make ${{ matrix.target }}
