//! Shows a member more or fewer CPUs than the machine has.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};

use crate::shim;

/// It lacks the prefix `KVD_`, because a member warns about unknown variables that have it.
const VARIABLE: &str = "TEST_CPUS";

/// Makes `command` see `count` CPUs, or else as many as `TEST_CPUS` specifies. Does nothing without either.
/// Call it after setting `LD_PRELOAD`.
pub fn imitate(command: &mut Command, count: Option<usize>) -> Result<()> {
    let Some(count) = count.or(count_from_environment()?) else {
        return Ok(());
    };
    let preload = command.get_envs().find(|(name, _)| *name == "LD_PRELOAD");
    let mut libraries = preload.and_then(|(_, value)| value).unwrap_or_default().to_owned();
    libraries.push(" ");
    libraries.push(library(count)?);
    command.env("LD_PRELOAD", libraries);
    Ok(())
}

fn count_from_environment() -> Result<Option<usize>> {
    let Some(text) = std::env::var(VARIABLE).ok().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let count = text.parse().ok().filter(|count| (1..=1024).contains(count));
    count.map(Some).with_context(|| format!("{VARIABLE} is {text:?}: use a number from 1 to 1024"))
}

/// Compiles the library once per test program, into the build folder.
fn library(count: usize) -> Result<PathBuf> {
    static COMPILED: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());

    let build_folder = std::env::current_exe()?.with_file_name("");
    let path = build_folder.join(format!("cpus-{count}.so"));
    let mut compiled = COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
    if !compiled.contains(&count) {
        // The members of another test program may be using the library, so replace it atomically.
        let scratch = tempfile::tempdir_in(&build_folder)?;
        let source = format!("#define CPUS {count}\n{}", include_str!("cpus.c"));
        std::fs::rename(shim::compile(scratch.path(), "cpus", &source)?, &path)?;
        compiled.insert(count);
    }
    Ok(path)
}
