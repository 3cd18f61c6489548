//! Reads the keys for `apply`, from a directory or an exported file.
//!
//! An unreadable file is an error, because `--prune` would otherwise delete its key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvd_base::amounts::size;

use super::records::{RecordReader, invalid_line_failure};
use crate::args::ImportEncoding;
use crate::commands::output::key_excerpt;
use crate::failure::{Failure, Outcome};

/// The link that Kubernetes replaces to update all files of a mounted ConfigMap or Secret.
const KUBERNETES_DATA_LINK: &str = "..data";
/// Maximum size of a directory's files, which are held in memory.
const DIRECTORY_BYTES_MAX: u64 = 1 << 30;

/// The keys that the cluster should have.
#[derive(Default)]
pub(super) struct Source {
    /// Never empty after [`Source::read`].
    pub(super) values: BTreeMap<Bytes, Bytes>,
    /// The exported keys that had a lease. Writing them would make a lock or a registration permanent.
    pub(super) leased_keys: BTreeSet<Bytes>,
}

impl Source {
    pub(super) fn read(
        path: &Path,
        prefix: &[u8],
        encoding: Option<ImportEncoding>,
    ) -> Result<Source, Failure> {
        let source = if path.is_dir() {
            read_directory(path, prefix)?
        } else {
            let file = File::open(path).map_err(|error| refusal(path, error))?;
            read_export(file, prefix, encoding).map_err(|failure| {
                refusal(path, failure.message)
                    .with_details("apply reads a directory, or a file from `kvctl export`.\n")
            })?
        };
        if source.values.is_empty() {
            let why =
                "it yields no keys: check the path. Hidden files and keys with a lease are skipped";
            return Err(refusal(path, why));
        }
        Ok(source)
    }
}

/// Returns true if a file with this relative path is skipped.
pub(super) fn is_hidden(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name.starts_with(b"."))
}

fn refusal(path: &Path, why: impl Display) -> Failure {
    Failure::invalid_input(format!("{}: {why}", key_excerpt(path.as_os_str().as_encoded_bytes())))
}

fn read_export(
    file: File,
    prefix: &[u8],
    encoding: Option<ImportEncoding>,
) -> Result<Source, Failure> {
    let mut reader = RecordReader::new(Box::new(BufReader::new(file)), encoding)
        .map_err(|error| Failure::invalid_input(error.to_string()))?;
    let mut source = Source::default();
    loop {
        let records = reader.next_batch()?;
        if records.is_empty() {
            return Ok(source);
        }
        for record in records {
            let key = Bytes::from(record.key);
            let name = key_excerpt(&key);
            let why = if key.is_empty() {
                "the key is empty".to_owned()
            } else if !key.starts_with(prefix) {
                format!(
                    "the key {name} is outside the prefix {}: check --prefix",
                    key_excerpt(prefix)
                )
            } else if source.values.contains_key(&key) || source.leased_keys.contains(&key) {
                format!("the key {name} appears twice: remove one of its lines")
            } else if record.lease != 0 || record.has_dropped_lease || record.has_dropped_ttl {
                source.leased_keys.insert(key);
                continue;
            } else {
                source.values.insert(key, record.value.into());
                continue;
            };
            return Err(invalid_line_failure(record.line, why));
        }
    }
}

fn read_directory(path: &Path, prefix: &[u8]) -> Result<Source, Failure> {
    let root = path.canonicalize().map_err(|error| refusal(path, error))?;
    let data_link = root.join(KUBERNETES_DATA_LINK);
    let version = data_link.read_link().ok();
    let mut walk =
        DirectoryWalk { open_folders: vec![root.clone()], bytes: 0, source: Source::default() };
    walk.read_folder(&root, prefix)?;
    if data_link.read_link().ok() != version {
        return Err(refusal(path, "it was updated while it was being read: run the command again"));
    }
    Ok(walk.source)
}

struct DirectoryWalk {
    /// The real paths of the folders that are being read, beginning with the directory itself.
    open_folders: Vec<PathBuf>,
    bytes: u64,
    source: Source,
}

impl DirectoryWalk {
    fn read_folder(&mut self, folder: &Path, prefix: &[u8]) -> Outcome {
        for entry in fs::read_dir(folder).map_err(|error| refusal(folder, error))? {
            let entry = entry.map_err(|error| refusal(folder, error))?;
            let name = entry.file_name().into_encoded_bytes();
            if !is_hidden(&name) {
                self.read_entry(&entry.path(), [prefix, &name].concat())?;
            }
        }
        Ok(())
    }

    fn read_entry(&mut self, path: &Path, mut key: Vec<u8>) -> Outcome {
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
            self.open_folders.push(target);
            self.read_folder(path, &key)?;
            self.open_folders.pop();
            return Ok(());
        }
        if !metadata.is_file() {
            return Err(refusal(path, "this is not a regular file: move it out of the directory"));
        }
        self.bytes += metadata.len();
        if self.bytes > DIRECTORY_BYTES_MAX {
            let limit = size(DIRECTORY_BYTES_MAX);
            let why = format!(
                "with this file, the directory exceeds the limit of {limit}: check the path"
            );
            return Err(refusal(path, why));
        }
        let value = fs::read(&target).map_err(|error| refusal(path, error))?;
        self.source.values.insert(key.into(), value.into());
        Ok(())
    }
}
