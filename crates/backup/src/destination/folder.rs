//! A folder as the destination of a backup, for `file://` URLs.
//!
//! An object is written under a temporary name, synced and renamed, so that it is whole or missing after a
//! power cut. Folders have mode 0700 and files 0600, as in the data directory.
//!
//! `object_store::LocalFileSystem` cannot set these modes, and it creates a missing root, which here means a
//! disk that is not mounted.
//!
//! A directory has no order. A listing therefore reads it once for every [`SORTED_NAMES_MAX`] files, and
//! keeps only the next names each time.
//!
//! A call on a network file system can hang, and cannot be cancelled. Each request therefore runs on a
//! detached thread, which no shutdown waits for. After a timeout the thread stops at its next checkpoint. At
//! most it finishes publishing one complete object, or deleting one that was not needed.

use std::collections::BinaryHeap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_base::directory::{NameSync, replace_with};
use percent_encoding::percent_decode_str;
use tokio::sync::oneshot;

use crate::destination::objects::{
    ListedObject, Objects, PageVisitor, UNFINISHED_SUFFIX, is_between, keep_smallest,
};
use crate::destination::threads;
use crate::destination::timeout::{Progress, Request};
use crate::error::{Error, Result};

/// Once this many timed-out threads are hanging, new requests wait for one of them to exit.
const HUNG_THREADS_MAX: usize = 4;
const HUNG_THREADS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A file is read in pieces of this size. Each piece restarts the request's timeout.
const READ_BYTES: u64 = 1 << 20;
/// This many names need 14 MiB.
const SORTED_NAMES_MAX: usize = 100_000;
const PAGE_OBJECTS: usize = 1000;
/// A checkpoint wakes another thread, which costs more than reading a directory entry.
const ENTRIES_PER_CHECKPOINT: usize = 100;

/// A destination in an existing directory.
#[derive(Debug)]
pub(crate) struct Folder {
    /// The path as the URL spells it.
    url_path: String,
    /// One entry for each request thread, used to count the threads that are running after a timeout.
    threads: Mutex<Vec<Weak<Progress>>>,
}

impl Folder {
    pub(crate) fn new(url_path: &str) -> Folder {
        Folder { url_path: url_path.to_owned(), threads: Mutex::default() }
    }

    /// Registers the thread of a request. Returns false if too many threads hang.
    fn try_register_thread(&self, progress: &Arc<Progress>) -> bool {
        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|thread| thread.strong_count() > 0);
        let running_threads = threads.iter().filter_map(Weak::upgrade);
        if running_threads.filter(|thread| thread.is_abandoned()).count() >= HUNG_THREADS_MAX {
            return false;
        }
        threads.push(Arc::downgrade(progress));
        true
    }

    /// Runs a function that blocks on the disk.
    fn run_blocking<T: Send + 'static>(
        &self,
        request: Request,
        work: impl FnOnce(&Path, &Progress) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T>> {
        let progress = Arc::clone(&request.progress);
        let run_on_thread = async move {
            while !self.try_register_thread(&progress) {
                tokio::time::sleep(HUNG_THREADS_POLL_INTERVAL).await;
            }
            let url_path = self.url_path.clone();
            let (sender, receiver) = oneshot::channel();
            threads::spawn(Box::new(move || {
                let _gone = sender.send(work(&folder_path(&url_path), &progress));
            }))?;
            receiver.await.map_err(|_| io::Error::other("its thread has panicked"))?
        };
        async move {
            let url = format!("file://{}", self.url_path);
            request
                .wait(&url, run_on_thread)
                .await?
                .map_err(|error| request.error(&url, error.to_string()))
        }
        .boxed()
    }

    /// Passes the objects after `start`, up to and including `end`, to `visit` in the order of their names.
    async fn scan_between(
        &self,
        folder: &str,
        start: &str,
        end: Option<&str>,
        visit: &mut PageVisitor<'_>,
    ) -> Result<()> {
        let mut next_start = Some(start.to_owned());
        while let Some(start) = next_start {
            let prefix = folder.to_owned();
            let end = end.map(str::to_owned);
            let pending_names = self.run_blocking(Request::list(folder), move |root, progress| {
                fs::metadata(root)?;
                let mut names = BinaryHeap::new();
                visit_files(&root.join(&prefix), &prefix, progress, &mut |name| {
                    if is_between(name, &start, end.as_deref()) {
                        keep_smallest(&mut names, Box::<str>::from(name), SORTED_NAMES_MAX);
                    }
                })?;
                Ok(names.into_sorted_vec())
            });
            let names = pending_names.await?;
            next_start = names.get(SORTED_NAMES_MAX - 1).map(|last| last.to_string());
            for page in names.chunks(PAGE_OBJECTS).map(<[_]>::to_vec) {
                let request = Request::list(folder);
                let objects = self.run_blocking(request, |root, it| describe_files(root, page, it));
                if !visit(objects.await?) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Converts the path of a `file://` URL to a directory path. Decodes escapes such as `%20`, unless the
/// literal path exists.
fn folder_path(path: &str) -> PathBuf {
    match percent_decode_str(path).decode_utf8() {
        Ok(decoded) if decoded != path && !Path::new(path).exists() => PathBuf::from(&*decoded),
        _ => PathBuf::from(path),
    }
}

impl Objects for Folder {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, Result<()>> {
        let relative_path = name.to_owned();
        self.run_blocking(Request::put(name, body.len()), move |root, progress| {
            // Never create the root: if it is missing, the disk is probably not mounted.
            fs::metadata(root)?;
            let path = root.join(relative_path);
            let folder = path.parent().unwrap_or(root);
            progress.checkpoint()?;
            create_folders(root, folder)?;
            progress.checkpoint()?;
            replace_with(&path, UNFINISHED_SUFFIX, 0o600, NameSync::Required, |file| {
                file.write_all(&body)?;
                // Sync before the last check for a timeout, because the sync is the call most likely to hang.
                // A write that times out during the sync is then not renamed into place.
                file.sync_all()?;
                progress.checkpoint()
            })
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        let relative_path = name.to_owned();
        let missing_error = Error::Missing(name.to_owned());
        let pending_read = self.run_blocking(Request::get(name), move |root, progress| {
            match read_file(&root.join(relative_path), progress) {
                Ok(body) => Ok(Some(Bytes::from(body))),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        });
        async move { pending_read.await?.ok_or(missing_error) }.boxed()
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.list_between(folder, "", None)
    }

    fn scan<'a>(
        &'a self,
        folder: &'a str,
        visit: &'a mut PageVisitor<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        self.scan_between(folder, "", None, visit).boxed()
    }

    fn list_between<'a>(
        &'a self,
        folder: &'a str,
        start: &'a str,
        end: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        async move {
            let mut objects = Vec::new();
            let mut collect = |page| {
                objects.extend(page);
                true
            };
            self.scan_between(folder, start, end, &mut collect).await?;
            Ok(objects)
        }
        .boxed()
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        self.run_blocking(Request::folders(), |root, progress| {
            let mut names = Vec::new();
            for entry in fs::read_dir(root)? {
                progress.checkpoint()?;
                let entry = entry?;
                // Omit folders that contain no files, as a bucket's listing does.
                if entry.file_type()?.is_dir() && has_files(&entry.path()) {
                    names.extend(entry.file_name().into_string());
                }
            }
            names.sort();
            Ok(names)
        })
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        let names = names.to_vec();
        self.run_blocking(Request::delete(names.len()), move |root, progress| {
            let mut outcome = Ok(());
            for name in names {
                progress.checkpoint()?;
                match fs::remove_file(root.join(name)) {
                    Err(error) if error.kind() != ErrorKind::NotFound => outcome = Err(error),
                    _ => {}
                }
            }
            outcome
        })
    }
}

fn read_file(path: &Path, progress: &Progress) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut body = Vec::new();
    body.try_reserve_exact(usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX))?;
    while (&file).take(READ_BYTES).read_to_end(&mut body)? > 0 {
        progress.checkpoint()?;
    }
    Ok(body)
}

/// Returns true if `folder` contains a file at any depth. An unreadable folder is assumed to contain one.
fn has_files(folder: &Path) -> bool {
    let Ok(mut entries) = fs::read_dir(folder) else {
        return true;
    };
    entries.any(|entry| {
        entry.map_or(true, |entry| {
            !entry.file_type().is_ok_and(|kind| kind.is_dir()) || has_files(&entry.path())
        })
    })
}

/// Creates a folder and its missing parents below `root`, and syncs their directory entries.
fn create_folders(root: &Path, folder: &Path) -> io::Result<()> {
    if folder == root || folder.is_dir() {
        return Ok(());
    }
    let parent = folder.parent().unwrap_or(root);
    create_folders(root, parent)?;
    match fs::DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

/// Passes the name of each file below `folder` to `visit`, with `prefix` in the place of `folder`.
fn visit_files(
    folder: &Path,
    prefix: &str,
    progress: &Progress,
    visit: &mut dyn FnMut(&str),
) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let mut name = format!("{prefix}/");
    for (position, entry) in entries.enumerate() {
        if position % ENTRIES_PER_CHECKPOINT == 0 {
            progress.checkpoint()?;
        }
        let entry = entry?;
        let Ok(file_name) = entry.file_name().into_string() else {
            continue;
        };
        name.truncate(prefix.len() + 1);
        name.push_str(&file_name);
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            visit_files(&entry.path(), &name, progress, visit)?;
        } else {
            visit(&name);
        }
    }
    Ok(())
}

/// Returns the size and time of each file, except for those that were deleted during the listing.
fn describe_files(
    root: &Path,
    names: Vec<Box<str>>,
    progress: &Progress,
) -> io::Result<Vec<ListedObject>> {
    let mut objects = Vec::new();
    for name in names {
        progress.checkpoint()?;
        let metadata = match fs::symlink_metadata(root.join(&*name)) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
                ) =>
            {
                continue;
            }
            metadata => metadata?,
        };
        let modified_at = metadata.modified()?.duration_since(SystemTime::UNIX_EPOCH);
        objects.push(ListedObject {
            name: name.into(),
            size: metadata.len(),
            written: modified_at.map_or(0, |time| time.as_secs() as i64),
        });
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_folder_may_be_spelled_with_escapes_or_as_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let spelled = |name: &str| folder_path(&format!("{}/{name}", folder.path().display()));
        assert_eq!(spelled("a%20b%C3%A4"), folder.path().join("a bä"));
        assert_eq!(spelled("100% a"), folder.path().join("100% a"));
        std::fs::create_dir(folder.path().join("a%20b")).unwrap();
        assert_eq!(spelled("a%20b"), folder.path().join("a%20b"));
    }

    #[tokio::test]
    async fn hung_calls_take_few_threads_and_stop_when_they_return() {
        let root = tempfile::tempdir().unwrap();
        let folder = Folder::new(root.path().to_str().unwrap());
        let (report, continued) = mpsc::channel();
        let mut releases = Vec::new();
        for _ in 0..3 * HUNG_THREADS_MAX {
            let (release, hang) = mpsc::channel::<()>();
            releases.push(release);
            let report = report.clone();
            let request = Request::with_limit(Duration::from_millis(10));
            let call = folder.run_blocking(request, move |_, progress| {
                hang.recv().unwrap_err();
                report.send(progress.checkpoint().is_ok()).unwrap();
                Ok(())
            });
            assert!(call.await.unwrap_err().to_string().contains("no answer"));
        }
        drop(releases);
        drop(report);
        assert_eq!(Vec::from_iter(continued), [false; HUNG_THREADS_MAX]);
        assert_eq!(folder.folders().await, Ok(Vec::new()));
    }
}
