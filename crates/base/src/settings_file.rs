//! Remembers the files that a process takes its settings and keys from.
//!
//! A member replaces its process for a repair, and must go on with the same settings. By then a pipe is
//! empty, and a file may be edited or gone. So the old process [exports](export) the contents in use, and
//! the new one [imports](import) them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use prost::Message;

static FILES: Mutex<Files> = Mutex::new(Files { entries: Vec::new() });

#[derive(Message)]
#[prost(skip_debug)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    content: Vec<u8>,
    /// True if the file can be read only once.
    #[prost(bool, tag = "3")]
    is_stream: bool,
    #[prost(bool, tag = "4")]
    is_imported: bool,
}

impl Files {
    fn lock() -> MutexGuard<'static, Files> {
        FILES.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&mut self, path: &Path) -> Option<&mut Entry> {
        let path = path.as_os_str().as_encoded_bytes();
        self.entries.iter_mut().find(|entry| entry.path == path)
    }
}

/// Reads a file for a start. After an [`import`] it returns the content that the old process used.
pub fn load(path: &Path) -> io::Result<Vec<u8>> {
    load_at_most(path, u64::MAX)
}

/// The same as [`load`], but stops reading after `limit` bytes.
pub fn load_at_most(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    if let Some(entry) = Files::lock().find(path).filter(|it| it.is_imported || it.is_stream) {
        return Ok(entry.content.clone());
    }
    let mut content = Vec::new();
    File::open(path)?.take(limit).read_to_end(&mut content)?;
    let entry = Entry {
        path: path.as_os_str().as_encoded_bytes().to_vec(),
        content: content.clone(),
        // The new process has another standard input.
        is_stream: !path.is_file() || path == Path::new("/dev/stdin"),
        is_imported: false,
    };
    let mut files = Files::lock();
    files.entries.retain(|other| other.path != entry.path);
    files.entries.push(entry);
    Ok(content)
}

/// Returns the current content of a file that may be rotated. That of a loaded pipe never changes.
pub fn reload(path: &Path) -> io::Result<Vec<u8>> {
    if let Some(entry) = Files::lock().find(path).filter(|it| it.is_stream) {
        return Ok(entry.content.clone());
    }
    std::fs::read(path)
}

/// Records that the process uses `content` in place of the loaded one.
pub fn adopt(path: &Path, content: &[u8]) {
    if let Some(entry) = Files::lock().find(path) {
        entry.content = content.to_vec();
    }
}

/// Encodes the contents in use. They include keys and passwords.
pub fn export() -> Vec<u8> {
    Files::lock().encode_to_vec()
}

/// Takes over the result of [`export`].
///
/// Fails if `exported` is malformed.
pub fn import(exported: &[u8]) -> io::Result<()> {
    let mut files = Files::decode(exported)?;
    for entry in &mut files.entries {
        entry.is_imported = true;
    }
    *Files::lock() = files;
    Ok(())
}
