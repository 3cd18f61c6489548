name: toolchains
description: Installs micromamba, and the versions of the languages that CONTRIBUTING.md requires.

runs:
  using: composite
  steps:
    - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
      with:
        environment-name: toolchains
        create-args: gcc=16 nodejs=26 openjdk=25 python=3.15
    - uses: actions/setup-go@v6
      with:
        go-version-file: tests/foreign/go/go.mod
    - run: |
        curl -fsSL https://archive.apache.org/dist/maven/maven-3/3.10.3/binaries/apache-maven-3.10.3-bin.tar.gz |
          tar -xz -C "$RUNNER_TEMP"
        printf '%s\n' "$MAMBA_ROOT_PREFIX/envs/toolchains/bin" "$RUNNER_TEMP/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
        echo "JAVA_HOME=$MAMBA_ROOT_PREFIX/envs/toolchains/lib/jvm" >>"$GITHUB_ENV"
      shell: bash
