//! Passes the versions of the compiler and of the source to the binary.
//!
//! `cargo run` also puts these variables into the member's environment. Their names therefore lack the prefix
//! `KVD_`, which marks a setting.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=KVD_GIT_SHA");
    let rustc = std::env::var("RUSTC").unwrap_or_else(|_| "rustc".into());
    if let Some(version) = first_line(&rustc, &["--version"]) {
        // The version is the middle word of `rustc 1.95.0 (…)`.
        let number = version.split_whitespace().nth(1).unwrap_or("unknown");
        println!("cargo::rustc-env=BUILD_RUSTC_VERSION=Rust {number}");
    }
    if std::env::var_os("KVD_GIT_SHA").is_none()
        && let Some(sha) = first_line("git", &["rev-parse", "--short", "HEAD"])
    {
        println!("cargo::rustc-env=BUILD_GIT_SHA={sha}");
        // Only optimised builds follow each commit, so that a commit does not rebuild the tests.
        if std::env::var("PROFILE").is_ok_and(|profile| profile == "release")
            && let Some(moves) = first_line("git", &["rev-parse", "--git-path", "logs/HEAD"])
            && Path::new(&moves).exists()
        {
            println!("cargo::rerun-if-changed={moves}");
        }
    }
}

fn first_line(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let line = text.lines().next()?.to_owned();
    (output.status.success() && !line.is_empty()).then_some(line)
}
