# Tests, builds and publishes a release when a tag is pushed. Started by hand, it is a dry run that publishes nothing.
# .ci/release describes the steps.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Reports a wrong tag in seconds, before the long jobs start.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - if: github.event_name == 'push'
        run: .ci/release check-tag

  test:
    needs: check
    uses: ./.github/workflows/ci.yaml

  build:
    needs: check
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    env:
      # Supplies the licence notices, so it is the version that .ci/release builds with.
      RUSTUP_TOOLCHAIN: 1.100.1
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
      - run: .ci/release build-image try-image save-image
      - name: Scan the image
        # Older versions install releases of Trivy that upstream has deleted.
        uses: aquasecurity/trivy-action@v0.36.0
        with:
          image-ref: kvd:candidate
          severity: HIGH,CRITICAL
          ignore-unfixed: true
          exit-code: "1"
      - uses: actions/upload-artifact@v4
        with:
          name: build-${{ matrix.runner }}
          path: dist
          overwrite: true

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: build-*
          path: dist
          merge-multiple: true
      - run: .ci/release assemble
      - run: .ci/release notes >>"$GITHUB_STEP_SUMMARY"
      # Private repositories have attestations only with GitHub Enterprise Cloud.
      - if: github.event_name == 'push' && !github.event.repository.private
        uses: actions/attest-build-provenance@v3
        with:
          subject-checksums: dist/SHA256SUMS
      - if: github.event_name == 'push'
        run: .ci/release publish
        env:
          GH_TOKEN: ${{ github.token }}
