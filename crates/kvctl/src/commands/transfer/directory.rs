//! Reads a directory for `apply` and `import`. Each file is a key.
//!
//! All files are listed before any is read, so that a directory that is too large costs no memory. An
//! unreadable file is an error, because `--prune` would otherwise delete its key.

use std::fmt::Display;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kvd_base::amounts::size;

use super::input_limits::InputLimits;
use super::records::{PARSE_BATCH_BYTES, Record};
use crate::commands::output::key_excerpt;
use crate::failure::{Failure, Outcome};

/// The link that Kubernetes replaces to update all files of a mounted ConfigMap or Secret.
const KUBERNETES_DATA_LINK: &str = "..data";

/// Returns true if a file with this relative path is skipped.
pub(super) fn is_hidden(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name.starts_with(b"."))
}

pub(super) fn refusal(path: &Path, why: impl Display) -> Failure {
    Failure::invalid_input(format!("{}: {why}", key_excerpt(path.as_os_str().as_encoded_bytes())))
}

#[derive(Default)]
pub(super) struct Directory {
    limits: InputLimits,
    /// The real paths of the folders that are being listed, beginning with the directory itself.
    open_folders: Vec<PathBuf>,
    /// The target of [`KUBERNETES_DATA_LINK`] before the listing.
    version: Option<PathBuf>,
    /// The keys and real paths of the unread files.
    files: Vec<(Vec<u8>, PathBuf)>,
    /// The key prefixes and real paths of the folders without any entry.
    pub(super) empty_folders: Vec<(Vec<u8>, PathBuf)>,
    /// The total size of the files.
    pub(super) bytes: u64,
}

impl Directory {
    pub(super) fn list(
        path: &Path,
        prefix: &[u8],
        limits: InputLimits,
    ) -> Result<Directory, Failure> {
        let root = path.canonicalize().map_err(|error| refusal(path, error))?;
        let version = root.join(KUBERNETES_DATA_LINK).read_link().ok();
        let mut directory = Directory { limits, version, ..Directory::default() };
        directory.open_folders.push(root.clone());
        directory.list_folder(&root, prefix)?;
        if directory.files.is_empty() {
            return Err(refusal(
                path,
                "it yields no keys: check the path. Hidden files are skipped",
            ));
        }
        Ok(directory)
    }

    /// Reads the next files. The result is empty after the last file.
    pub(super) fn next_batch(&mut self) -> Result<Vec<Record>, Failure> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < PARSE_BATCH_BYTES
            && let Some((key, path)) = self.files.pop()
        {
            let value = fs::read(&path).map_err(|error| refusal(&path, error))?;
            bytes += value.len();
            batch.push(Record::new(key, value));
        }
        let root = &self.open_folders[0];
        if root.join(KUBERNETES_DATA_LINK).read_link().ok() != self.version {
            return Err(refusal(
                root,
                "it was updated while it was being read: run the command again",
            ));
        }
        Ok(batch)
    }

    /// Returns true if the folder is empty.
    fn list_folder(&mut self, folder: &Path, prefix: &[u8]) -> Result<bool, Failure> {
        let mut is_empty = true;
        for entry in fs::read_dir(folder).map_err(|error| refusal(folder, error))? {
            let entry = entry.map_err(|error| refusal(folder, error))?;
            is_empty = false;
            let name = entry.file_name().into_encoded_bytes();
            if !is_hidden(&name) {
                self.list_entry(&entry.path(), [prefix, &name].concat())?;
            }
        }
        Ok(is_empty)
    }

    fn list_entry(&mut self, path: &Path, mut key: Vec<u8>) -> Outcome {
        let target = path.canonicalize().map_err(|error| refusal(path, error))?;
        if !target.starts_with(&self.open_folders[0]) {
            return Err(refusal(
                path,
                "this link leads out of the directory: replace it with a copy",
            ));
        }
        if self.open_folders.contains(&target) {
            return Err(refusal(path, "this link forms a loop: remove it"));
        }
        let metadata = target.metadata().map_err(|error| refusal(path, error))?;
        if metadata.is_dir() {
            key.push(b'/');
            self.open_folders.push(target.clone());
            if self.list_folder(path, &key)? {
                self.empty_folders.push((key, target));
            }
            self.open_folders.pop();
            return Ok(());
        }
        if !metadata.is_file() {
            return Err(refusal(path, "this is not a regular file: move it out of the directory"));
        }
        if metadata.len() > self.limits.record_bytes {
            let why = format!(
                "this file of {} exceeds the limit of {} for one value: move it out of the directory, or \
                 raise --max-request-bytes",
                size(metadata.len()),
                size(self.limits.record_bytes)
            );
            return Err(refusal(path, why));
        }
        self.bytes += metadata.len();
        self.files.push((key, target));
        Ok(())
    }
}

/// Returns true if the `.gitmodules` file of the repository around `folder` names it.
pub(super) fn is_submodule(folder: &Path) -> Result<bool, Failure> {
    for parent in folder.ancestors().skip(1) {
        let file = parent.join(".gitmodules");
        let text = match fs::read(&file) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            Err(error) => return Err(refusal(&file, error)),
        };
        if text.lines().filter_map(submodule_path).any(|path| parent.join(path) == folder) {
            return Ok(true);
        }
        if parent.join(".git").exists() {
            break;
        }
    }
    Ok(false)
}

/// Returns the value in a line such as `path = "my folder" # comment`.
fn submodule_path(line: &str) -> Option<String> {
    let (_, value) =
        line.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("path"))?;
    let mut characters = value.chars();
    let mut path = String::new();
    let mut is_quoted = false;
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '#' | ';' if !is_quoted => break,
            '\\' => path.extend(characters.next()),
            _ => path.push(character),
        }
    }
    Some(path.trim().to_owned())
}
