# On a tag, after the tests: builds the archive and the packages on each architecture, installs them in a
# clean Debian, makes the chart, and publishes all with checksums and provenance. image.yaml has the image.
name: packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yaml

  build:
    needs: test
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # Its glibc is 2.31, so the programs run on that and on all later ones.
    container: rust:1.90-bullseye
    timeout-minutes: 90
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v4
      - name: Tools
        run: apt-get update && apt-get install -y --no-install-recommends debootstrap gh make python3 rpm
      - name: Build
        run: make dist
      - name: Install, use, upgrade and remove
        run: .ci/dist target/dist
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/*
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          mv dist/SHA256SUMS "dist/SHA256SUMS-$(uname -m)"
          gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes || true
          gh release upload "$GITHUB_REF_NAME" dist/*

  chart:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
      - run: make chart
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release upload "$GITHUB_REF_NAME" dist/*.tgz
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password "$GH_TOKEN"
          helm push dist/*.tgz "oci://ghcr.io/$GITHUB_REPOSITORY_OWNER/charts"
