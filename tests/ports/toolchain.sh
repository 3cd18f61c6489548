# shellcheck shell=bash
# Selects a Rust compiler with the standard libraries of the other platforms, and installs it if necessary.
#
# It is the oldest supported version, which builds the releases. The scripts that source this file share a build
# directory, so that they compile macros and build scripts only once.
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/ci-tools")
rust_version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
toolchain=$tools-cross-$rust_version
if [ ! -x "$toolchain/bin/rustc" ]; then
  micromamba create -y -q -p "$toolchain" -c conda-forge \
    {rust,rust-std-aarch64-unknown-linux-gnu,rust-std-aarch64-apple-darwin}"=$rust_version"
fi
export RUSTC=$toolchain/bin/rustc CARGO_TARGET_DIR=${tools%/*}/cross

cross_cargo() { "$toolchain/bin/cargo" --locked "$@"; }

step() { printf '\n=== %s (%s s)\n' "$1" "$SECONDS"; }
