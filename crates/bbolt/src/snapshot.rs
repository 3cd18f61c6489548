//! A snapshot file of etcd: a database, and in most files the SHA-256 of it.
//!
//! Source: etcd `etcdutl/snapshot/v3_snapshot.go`.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::{Error, Reader, Result};

/// Bytes of the hash that follows a database.
pub const HASH_BYTES: usize = 32;
/// The length of a database is a multiple of this, so a hash after it shows in the length.
const SECTOR_BYTES: u64 = 512;
/// Bytes of a revision as a key: main and sub revision with a byte between them. A tombstone has one
/// more.
const REVISION_BYTES: usize = 17;

/// Reports whether a snapshot file of `length` bytes ends with a hash, which is how etcd tells.
pub fn has_hash(length: u64) -> bool {
    length % SECTOR_BYTES == HASH_BYTES as u64
}

/// A snapshot file, open for reading.
#[derive(Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    file: File,
    length: u64,
}

/// The content of a snapshot file in numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// CRC-32C of all names of buckets, keys and values.
    pub hash: u32,
    /// The latest revision.
    pub revision: i64,
    /// Keys that exist at that revision.
    pub keys: usize,
    /// Bytes of the database, without the SHA-256.
    pub size: u64,
    /// Version of etcd's storage; empty if the file does not name one.
    pub version: String,
}

impl SnapshotFile {
    /// Opens `path`.
    ///
    /// Fails if the file cannot be read, or is a pipe or a device.
    pub fn open(path: &Path) -> Result<SnapshotFile> {
        let at = |source| Error::file(path, source);
        // Before opening, which would wait for the other end of a pipe.
        let metadata = fs::metadata(path).map_err(at)?;
        if metadata.is_dir() {
            return Err(at(io::ErrorKind::IsADirectory.into()));
        }
        if !metadata.is_file() {
            return Err(Error::Snapshot(format!(
                "{}: not a regular file. Reading a snapshot requires seeking: save it to a file first",
                path.display()
            )));
        }
        let file = File::open(path).map_err(at)?;
        Ok(SnapshotFile { path: path.to_owned(), file, length: metadata.len() })
    }

    /// Reports whether a hash follows the database.
    pub fn has_hash(&self) -> bool {
        has_hash(self.length)
    }

    /// Reads the whole file and compares its hash with the one at its end.
    ///
    /// Fails if the hash is missing or does not match, or on an I/O error.
    pub fn verify_hash(&self) -> Result<()> {
        if !self.has_hash() {
            let message = "snapshot missing hash but --skip-hash-check=false";
            return Err(Error::Snapshot(message.to_owned()));
        }
        let at = |source| Error::file(&self.path, source);
        let mut reader = BufReader::with_capacity(1 << 20, File::open(&self.path).map_err(at)?);
        let mut hasher = Sha256::new();
        let content = self.length - HASH_BYTES as u64;
        let mut database = reader.by_ref().take(content);
        while let bytes @ [_, ..] = database.fill_buf().map_err(at)? {
            hasher.update(bytes);
            let length = bytes.len();
            database.consume(length);
        }
        let mut expected = [0; HASH_BYTES];
        reader.read_exact(&mut expected).map_err(at)?;
        let actual = hasher.finalize();
        if actual[..] == expected { Ok(()) } else { Err(Error::hash(&expected, &actual)) }
    }

    /// Returns the database in the file.
    ///
    /// Fails like [`Reader::open`].
    pub fn database(&self) -> Result<Reader> {
        Reader::open(self.file.try_clone().map_err(|source| Error::file(&self.path, source))?)
    }

    /// Checks every page, then reads all keys, which takes a while for a large file. The hash at the
    /// end of the file is not compared.
    ///
    /// Fails with an [`Error::Snapshot`] that lists everything that the check found.
    pub fn status(&self) -> Result<SnapshotStatus> {
        let database = self.database()?;
        let problems = database.check();
        if !problems.is_empty() {
            let lines: Vec<String> = problems.iter().map(ToString::to_string).collect();
            return Err(Error::Snapshot(format!(
                "snapshot file integrity check failed. {} errors found.\n{}",
                lines.len(),
                lines.join("\n")
            )));
        }
        let mut status = SnapshotStatus { size: database.size(), ..SnapshotStatus::default() };
        let mut keys: HashSet<Box<[u8]>> = HashSet::new();
        for bucket in database.buckets()? {
            status.hash = crc32c::crc32c_append(status.hash, &bucket);
            let Some(mut cursor) = database.bucket(&bucket)? else {
                continue;
            };
            while let Some((key, value)) = cursor.next_pair()? {
                status.hash = crc32c::crc32c_append(status.hash, &key);
                status.hash = crc32c::crc32c_append(status.hash, &value);
                if bucket == "key" {
                    let revision = key.first_chunk().map(|main| i64::from_be_bytes(*main));
                    status.revision =
                        revision.ok_or_else(|| Error::record("its key is too short"))?;
                    let record = KeyValue::decode(value).map_err(Error::record)?;
                    if key.len() > REVISION_BYTES {
                        keys.remove(&record.key[..]);
                    } else {
                        keys.insert(record.key[..].into());
                    }
                } else if bucket == "meta" && key == "storageVersion" {
                    status.version = String::from_utf8_lossy(&value).into_owned();
                }
            }
        }
        status.keys = keys.len();
        Ok(status)
    }
}
