//! Small C libraries that tests preload into a program.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Compiles `source` to the library `name` in `folder`, and returns its path.
pub fn compile(folder: &Path, name: &str, source: &str) -> Result<PathBuf> {
    let file = folder.join(format!("{name}.c"));
    let library = folder.join(format!("{name}.so"));
    std::fs::write(&file, source)?;
    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let output = Command::new(&compiler)
        .args(["-std=gnu23", "-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &file])
        .args(["-ldl", "-lpthread"])
        .output()
        .with_context(|| format!("running {compiler}; the test needs a C compiler"))?;
    ensure!(output.status.success(), "{compiler}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(library)
}

/// Does the same for a library that replaces `pread`. A member then uses that call for cached records too.
pub fn compile_for_reads(folder: &Path, name: &str, source: &str) -> Result<PathBuf> {
    compile(folder, name, &[source, include_str!("no_page_cache.c")].concat())
}
