# Runs .ci/run for pushes and pull requests, and for release.yaml.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Warnings are errors, so the lints of a newer Rust must not arrive unannounced.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/released builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      # .ci/run installs etcd-server, whose service would occupy kvd's default ports.
      - run: sudo systemctl mask etcd.service
      # nightly.yaml runs the skipped checks.
      - run: >-
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN"
          KVD_CI_COMPLETE=1 KVD_CI_SKIP="kubernetes volumes instructions" .ci/run

  source-image:
    # A release does not contain this image, so it does not wait for it.
    if: github.workflow == 'ci'
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: .ci/release build-source-image try-image
