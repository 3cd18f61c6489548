//! A folder as the destination of a backup, for `file://` URLs.
//!
//! An object is written under a temporary name, synced and renamed, so that it is whole or missing after a
//! power cut. Folders have mode 0700 and files 0600, as in the data directory.
//!
//! `object_store::LocalFileSystem` cannot set these modes, and it creates a missing root, which here means a
//! disk that is not mounted.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_base::directory::{NameSync, replace_with};
use kvd_base::tasks;

use crate::destination::objects::{ListedObject, Objects, UNFINISHED};
use crate::error::{Error, Result};

/// A folder that exists.
#[derive(Clone, Debug)]
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new(path: PathBuf) -> Folder {
        Folder(path)
    }

    fn error(&self, action: &str, error: &io::Error) -> Error {
        Error::Store {
            destination: format!("file://{}", self.0.display()),
            action: action.to_owned(),
            problem: error.to_string(),
        }
    }

    /// Runs a function that blocks on the disk.
    fn blocking<T: Send + 'static>(
        &self,
        action: String,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let folder = self.clone();
        async move {
            let path = folder.0.clone();
            let done = tasks::spawn_blocking(move || work(&path)).await;
            let done = done.unwrap_or_else(|panic| Err(io::Error::other(panic)));
            done.map_err(|error| folder.error(&action, &error))
        }
        .boxed()
    }
}

impl Objects for Folder {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, Result<()>> {
        let relative = name.to_owned();
        self.blocking(format!("write {name}"), move |root| {
            // A missing root is a disk that is not mounted.
            fs::metadata(root)?;
            let path = root.join(relative);
            let folder = path.parent().unwrap_or(root);
            create(root, folder)?;
            replace_with(&path, UNFINISHED, 0o600, NameSync::Required, |file| {
                file.write_all(&body)
            })
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        let relative = name.to_owned();
        let missing = Error::Missing(name.to_owned());
        let read = self.blocking(format!("read {name}"), move |root| {
            match fs::read(root.join(relative)) {
                Ok(body) => Ok(Some(Bytes::from(body))),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        });
        async move { read.await?.ok_or(missing) }.boxed()
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        let prefix = folder.to_owned();
        self.blocking(format!("list {folder}"), move |root| {
            fs::metadata(root)?;
            let mut objects = Vec::new();
            visit(&root.join(&prefix), &prefix, &mut objects)?;
            objects.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(objects)
        })
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        self.blocking("list the histories".to_owned(), |root| {
            let mut names = Vec::new();
            for entry in fs::read_dir(root)? {
                let entry = entry?;
                // As in a bucket, a folder without objects does not count.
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
        self.blocking("delete objects".to_owned(), move |root| {
            let mut outcome = Ok(());
            for name in names {
                match fs::remove_file(root.join(name)) {
                    Err(error) if error.kind() != ErrorKind::NotFound => outcome = Err(error),
                    _ => {}
                }
            }
            outcome
        })
    }
}

/// Returns false if `folder` has only empty folders. One that cannot be read may have files.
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

/// Creates a folder and those above it, below `root`. Their names are durable on return.
fn create(root: &Path, folder: &Path) -> io::Result<()> {
    if folder == root || folder.is_dir() {
        return Ok(());
    }
    let above = folder.parent().unwrap_or(root);
    create(root, above)?;
    match fs::DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(above)?.sync_all(),
    }
}

fn visit(folder: &Path, prefix: &str, objects: &mut Vec<ListedObject>) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        let name = format!("{prefix}/{name}");
        // A file may be removed at the same time.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        if metadata.is_dir() {
            visit(&entry.path(), &name, objects)?;
        } else {
            let written = metadata.modified()?.duration_since(SystemTime::UNIX_EPOCH);
            objects.push(ListedObject {
                name,
                size: metadata.len(),
                written: written.map_or(0, |time| time.as_secs() as i64),
            });
        }
    }
    Ok(())
}
