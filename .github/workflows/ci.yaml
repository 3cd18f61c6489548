# Runs .ci/run for pushes and pull requests, and for packages.yaml before it publishes.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/released builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/run --all
