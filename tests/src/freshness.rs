//! Detects a program that is older than its sources.
//!
//! `cargo test --test clusters` builds the suite, but not the programs that the suite starts. Without this
//! check, it would test the server as it was before an edit.
//!
//! Each compilation of a crate leaves a dep-info file in `build/PACKAGE/HASH/out`, which lists the files that
//! the compiler read. A crate has several: for its unit tests, for clippy and for each set of features. The
//! program is up to date if each of its crates has one such list in which no file has changed. An edit of a
//! file with only unit tests therefore does not count. Changes to manifests and flags are not detected.
//!
//! Cargo's summary beside the program, `kvd.d`, cannot be used, because `cargo test` does not write it.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The inputs of one compilation.
struct DepInfo {
    compiled_at: SystemTime,
    /// The root module comes first.
    sources: Vec<PathBuf>,
}

/// Returns the folder of a crate that changed after the program `name` in `build_folder` was linked, or
/// `None` if the program is up to date.
pub(crate) fn changed_crate(
    workspace: &Path,
    build_folder: &Path,
    name: &str,
) -> io::Result<Option<PathBuf>> {
    let linked_at = modified_at(&build_folder.join(name))?;
    let dep_infos = read_dep_infos(workspace, &build_folder.join("build"))?;
    for folder in crates_of(workspace, name)? {
        let roots = ["src/lib.rs", "src/main.rs"].map(|root| folder.join(root));
        let is_compiled = roots.iter().filter(|root| root.exists()).all(|root| {
            dep_infos.iter().any(|info| {
                info.sources.first() == Some(root)
                    && are_unchanged(&info.sources, info.compiled_at.min(linked_at))
            })
        });
        if !is_compiled || !are_unchanged(&build_script_inputs(&folder)?, linked_at) {
            return Ok(Some(folder));
        }
    }
    Ok(None)
}

/// Returns the folders of the program's crate and of the workspace's crates that it depends on.
fn crates_of(workspace: &Path, program: &str) -> io::Result<BTreeSet<PathBuf>> {
    let mut folders = BTreeSet::new();
    let mut pending = vec![program.to_owned()];
    while let Some(name) = pending.pop() {
        let folder = workspace.join("crates").join(name);
        if !folders.insert(folder.clone()) {
            continue;
        }
        let manifest = fs::read_to_string(folder.join("Cargo.toml"))?;
        let dependencies = manifest
            .lines()
            .skip_while(|line| *line != "[dependencies]")
            .skip(1)
            .take_while(|line| !line.starts_with('['))
            .filter_map(|line| line.strip_prefix("kvd-")?.split(['.', ' ']).next());
        pending.extend(dependencies.map(str::to_owned));
    }
    Ok(folders)
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
}

/// Returns the files that compiling the workspace's packages has left in `build`.
fn outputs(build: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for package in list(build)? {
        if package.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"kv")) {
            for unit in list(&package)?.iter().filter(|unit| unit.join("out").exists()) {
                files.extend(list(&unit.join("out"))?);
            }
        }
    }
    Ok(files)
}

fn read_dep_infos(workspace: &Path, build: &Path) -> io::Result<Vec<DepInfo>> {
    let mut dep_infos = Vec::new();
    for path in outputs(build)? {
        if path.extension().is_none_or(|extension| extension != "d") {
            continue;
        }
        // In the syntax of make, each source is the target of an empty rule.
        let sources = fs::read_to_string(&path)?
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.strip_suffix(':'))
            .map(|source| workspace.join(source.replace("\\ ", " ")))
            .collect();
        dep_infos.push(DepInfo { compiled_at: modified_at(&path)?, sources });
    }
    Ok(dep_infos)
}

/// Returns a crate's build script and its protobuf files, which dep-info does not list.
fn build_script_inputs(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let script = folder.join("build.rs");
    if !script.exists() {
        return Ok(Vec::new());
    }
    let mut inputs = vec![script];
    if folder.join("proto").exists() {
        inputs.extend(list(&folder.join("proto"))?);
    }
    Ok(inputs)
}

/// A missing file counts as changed. A file from the future does not, because no build could be newer.
fn are_unchanged(files: &[PathBuf], since: SystemTime) -> bool {
    files
        .iter()
        .all(|file| modified_at(file).is_ok_and(|time| time <= since || time > SystemTime::now()))
}

fn modified_at(path: &Path) -> io::Result<SystemTime> {
    fs::metadata(path)?.modified()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A built workspace: the time of each file in seconds, its name and its content.
    #[rustfmt::skip]
    const FILES: &[(u64, &str, &str)] = &[
        (2, "crates/kvd/Cargo.toml", "[dependencies]\nkvd-a.workspace = true\n[dev-dependencies]\nkvd-b = {}"),
        (2, "crates/kvd/src/main.rs", ""),
        (2, "crates/a/Cargo.toml", ""),
        (2, "crates/a/build.rs", ""),
        (2, "crates/a/proto/a.proto", ""),
        (2, "crates/a/src/lib.rs", ""),
        (2, "crates/a/src/tests.rs", ""),
        (2, "docs/a page.md", ""),
        (1, "debug/build/kvd-a/old/out/kvd_a.d", "crates/a/src/lib.rs:"),
        (3, "debug/build/kvd-a/lib/out/kvd_a.d", "crates/a/src/lib.rs:\ndocs/a\\ page.md:"),
        (3, "debug/build/kvd-a/test/out/kvd_a.d", "crates/a/src/lib.rs:\ndocs/a\\ page.md:\ncrates/a/src/tests.rs:"),
        (3, "debug/build/kvd/bin/out/kvd.d", "kvd-bin: crates/kvd/src/main.rs\n\ncrates/kvd/src/main.rs:"),
        (4, "debug/kvd", ""),
    ];

    fn is_stale_after_writing(names: &[&str]) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let workspace = folder.path();
        for (seconds, name, content) in FILES {
            let path = workspace.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            let seconds = if names.contains(name) { 5 } else { *seconds };
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::open(path).unwrap().set_modified(time).unwrap();
        }
        changed_crate(workspace, &workspace.join("debug"), "kvd").unwrap().is_some()
    }

    #[test]
    fn an_edit_of_any_input_makes_the_program_stale() {
        assert!(is_stale_after_writing(&["crates/kvd/src/main.rs"]));
        assert!(is_stale_after_writing(&["crates/a/src/lib.rs"]));
        assert!(is_stale_after_writing(&["crates/a/proto/a.proto"]));
        assert!(is_stale_after_writing(&["docs/a page.md"]));
    }

    #[test]
    fn an_edit_of_unit_tests_leaves_the_program_up_to_date() {
        assert!(!is_stale_after_writing(&["crates/a/src/tests.rs"]));
    }

    #[test]
    fn the_program_is_stale_until_it_is_linked_again() {
        let steps = ["crates/a/src/lib.rs", "debug/build/kvd-a/lib/out/kvd_a.d", "debug/kvd"];
        assert!(is_stale_after_writing(&steps[..2]));
        assert!(!is_stale_after_writing(&steps));
    }
}
