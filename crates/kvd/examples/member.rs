//! The `kvd` program, built so that `cargo quick-test` can reuse every dependency.
//!
//! Tests need features that `kvd` must not ship with, such as tokio's paused clock. Cargo enables them for
//! tests and examples, but not for binaries. After `cargo run -p kvd`, the tests would therefore compile
//! tokio and all its dependents again. Run this example without `-p`, which would leave out the features
//! that other crates enable.

#[path = "../src/main.rs"]
mod program;

use program::main;
