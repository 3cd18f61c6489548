//! Reads the keys for `apply`, from a directory or an exported file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvd_base::amounts::size;
use kvd_client::KeyValue;

use super::directory::{Directory, is_submodule, refusal};
use super::input_limits::{InputLimits, check_first_line};
use super::records::{Record, RecordReader, invalid_line_failure};
use crate::args::ImportEncoding;
use crate::commands::output::key_excerpt;
use crate::failure::{Failure, Outcome};

/// Maximum size of a directory's files, which are held in memory.
const DIRECTORY_BYTES_MAX: u64 = 1 << 30;
const SIZE_REMEDY: &str = "check the path, or use `kvctl import` for a bulk copy";

/// The keys that the cluster should have.
#[derive(Default)]
pub(super) struct Source {
    /// Never empty after [`Source::read`].
    pub(super) values: BTreeMap<Bytes, Bytes>,
    /// The exported keys that had a lease. Writing them would make a lock or a registration permanent.
    pub(super) leased_keys: BTreeSet<Bytes>,
    /// As in [`Directory::empty_folders`].
    empty_folders: Vec<(Vec<u8>, PathBuf)>,
}

impl Source {
    pub(super) fn read(
        path: &Path,
        prefix: &[u8],
        encoding: Option<ImportEncoding>,
        limits: InputLimits,
    ) -> Result<Source, Failure> {
        let source = if path.is_dir() {
            read_directory(path, prefix, limits)?
        } else {
            let file = File::open(path).map_err(|error| refusal(path, error))?;
            read_export(file, prefix, encoding, limits).map_err(|failure| {
                refusal(path, failure.message)
                    .with_details("apply reads a directory, or a file from `kvctl export`.\n")
            })?
        };
        if source.values.is_empty() {
            let why = "it yields no keys: check the path. Keys with a lease are skipped";
            return Err(refusal(path, why));
        }
        Ok(source)
    }

    /// Fails if one of `current_pairs` would be pruned only because a submodule is not checked out.
    pub(super) fn check_submodules(&self, current_pairs: &[KeyValue]) -> Outcome {
        for (prefix, folder) in &self.empty_folders {
            let has_keys =
                current_pairs.iter().any(|kv| kv.lease == 0 && kv.key.starts_with(prefix));
            if has_keys && is_submodule(folder)? {
                let why = format!(
                    "this submodule is not checked out, so --prune would delete the keys under {}: run \
                     `git submodule update --init --recursive`. Nothing was written",
                    key_excerpt(prefix)
                );
                return Err(refusal(folder, why));
            }
        }
        Ok(())
    }
}

fn check_memory(bytes: u64, limits: InputLimits) -> Outcome {
    // The current values and the transaction may each be as large as the source.
    if bytes > limits.memory_bytes / 3 {
        return Err(Failure::invalid_input(limits.memory_refusal("the source", SIZE_REMEDY)));
    }
    Ok(())
}

fn read_export(
    file: File,
    prefix: &[u8],
    encoding: Option<ImportEncoding>,
    limits: InputLimits,
) -> Result<Source, Failure> {
    let mut reader = check_first_line(&file)
        .and_then(|()| RecordReader::new(Box::new(BufReader::new(file)), encoding, limits))
        .map_err(|error| Failure::invalid_input(error.to_string()))?;
    let mut source = Source::default();
    let mut bytes = 0;
    loop {
        let records = reader.next_batch()?;
        if records.is_empty() {
            return Ok(source);
        }
        for record in records {
            bytes += size_of::<Record>() + record.key.len() + record.value.len();
            check_memory(bytes as u64, limits)?;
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

fn read_directory(path: &Path, prefix: &[u8], limits: InputLimits) -> Result<Source, Failure> {
    let mut directory = Directory::list(path, prefix, limits)?;
    if directory.bytes > DIRECTORY_BYTES_MAX {
        let limit = size(DIRECTORY_BYTES_MAX);
        return Err(refusal(
            path,
            format!("the directory exceeds the limit of {limit}: {SIZE_REMEDY}"),
        ));
    }
    check_memory(directory.bytes, limits)?;
    let mut source = Source::default();
    loop {
        let records = directory.next_batch()?;
        if records.is_empty() {
            return Ok(Source { empty_folders: directory.empty_folders, ..source });
        }
        source.values.extend(records.into_iter().map(|it| (it.key.into(), it.value.into())));
    }
}
