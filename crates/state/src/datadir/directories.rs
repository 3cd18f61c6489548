//! Creates the directories of a new member durably.
//!
//! A new directory is durable only once its *parent* has been synced. If only its contents were synced, a
//! power failure can remove the directory with everything in it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use rustix::fs::Access;
use rustix::io::Errno;

use crate::config::Config;
use crate::datadir::{identity, remedies};
use crate::error::{Error, Result, StartError};

/// Only the owner may access the directories, because other users must not read keys and values.
const MODE: u32 = 0o700;

/// Creates the directories of a member. Makes them durable if the member is new.
///
/// Fails on an I/O error, or if a new member finds etcd's data in its directory.
pub fn prepare(config: &Config) -> Result<()> {
    let member_dir = config.member_dir();
    let is_new = !identity::path(config).exists();
    if is_new {
        refuse_etcd_data(config)?;
        return create_durably(&[&config.data_dir, &member_dir, &config.wal_path()]);
    }
    let database = member_dir.join("snap").join("db");
    if database.exists() {
        tracing::warn!(
            path = %database.display(),
            "kvd ignores this snapshot file, and serves its own data. To restore the snapshot and discard \
             all writes since it was saved, {}",
            remedies::stray_snapshot(config)
        );
    }
    // Do not create the write-ahead log's directory here: if it is missing, its disk may not be mounted.
    create(&[&config.data_dir, &member_dir])
}

/// Fails if [`prepare`] would fail or the directories cannot be written. Changes nothing.
pub fn check(config: &Config) -> Result<()> {
    if !identity::path(config).exists() {
        refuse_etcd_data(config)?;
    }
    let at = |dir: &Path, source| Error::Io { path: dir.to_owned(), source: explain(dir, source) };
    if !config.data_dir.exists() {
        check_writable(&config.data_dir).map_err(|source| at(&config.data_dir, source))?;
    }
    check_access(&config.data_dir).map_err(|source| at(&config.data_dir, source))?;
    for dir in [config.member_dir(), config.member_dir().join("store"), config.wal_path()] {
        check_writable(&dir).map_err(|source| at(&dir, source))?;
    }
    Ok(())
}

/// Checks that files could be created in `dir`, after creating it if necessary. Changes nothing.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(Errno::NOTDIR.into());
    }
    Ok(rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Creates `dirs` and missing directories above them, with mode 0700. As in etcd, warns if one
/// exists with another mode (`fileutil.CheckDirPermission`).
///
/// Fails on an I/O error.
pub fn create(dirs: &[&Path]) -> Result<()> {
    for dir in dirs {
        let at = |source| Error::Io { path: dir.to_path_buf(), source: explain(dir, source) };
        fs::DirBuilder::new().recursive(true).mode(MODE).create(dir).map_err(at)?;
        check_access(dir).map_err(at)?;
        let mode = fs::metadata(dir).map_err(at)?.mode() & 0o777;
        if mode != MODE {
            tracing::warn!(
                directory = %dir.display(),
                permission = format!("{mode:03o}"),
                recommended = format!("{MODE:03o}"),
                "the directory's permissions differ from the recommended ones, which may allow \
                 unprivileged access to the data"
            );
        }
    }
    Ok(())
}

/// Calls [`create`], and syncs all directories above `dirs`. It does so even if they exist, because an
/// earlier start may have been interrupted before the sync.
///
/// Fails on an I/O error.
pub fn create_durably(dirs: &[&Path]) -> Result<()> {
    create(dirs)?;
    for dir in dirs {
        sync_above(dir).map_err(|source| Error::Io {
            path: dir.to_path_buf(),
            source: explain(dir, source),
        })?;
    }
    Ok(())
}

/// Removes a directory with its content, if it exists.
///
/// Fails on an I/O error.
pub fn remove(dir: &Path) -> Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    fs::remove_dir_all(dir).map_err(|source| Error::Io { path: dir.to_owned(), source })
}

/// Fails if this user lacks permission to write in `dir`. Other problems surface at the first write.
fn check_access(dir: &Path) -> io::Result<()> {
    match rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK) {
        Err(error) if error == Errno::ACCESS => Err(error.into()),
        _ => Ok(()),
    }
}

/// Extends a "permission denied" error with the process's user, the directory's owner and a remedy. This
/// commonly happens when a container that ran as root left directories that kvd's non-root image cannot
/// write.
pub fn explain(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error;
    }
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let existing = path.ancestors().find_map(|dir| Some((dir, dir.metadata().ok()?)));
    let Some((existing, metadata)) = existing else {
        return error;
    };
    let user = rustix::process::geteuid();
    let group = rustix::process::getegid();
    let owner = metadata.uid();
    // The parent of a missing directory may be `/` or `/var/lib`, whose owner must not change.
    let remedy = match path.try_exists() {
        Ok(false) => format!("create {} for user {user}", path.display()),
        _ => "change the owner with chown (`chown -R` for a directory with data)".to_owned(),
    };
    let text = format!(
        "{error}: kvd runs as user {user}, and {} belongs to user {owner}; {remedy}. In Docker, mount a \
         volume that belongs to user {user}, or run the container with `--user {owner}` (in Compose, \
         `user: '{owner}'`). In Kubernetes, set `fsGroup: {group}` (a volume) or `runAsUser: {owner}` (a \
         hostPath) in the pod's securityContext",
        existing.display()
    );
    io::Error::new(error.kind(), text)
}

/// Fails if the new member's data directory contains etcd's database. The member would otherwise start empty,
/// although the operator expects it to have data.
fn refuse_etcd_data(config: &Config) -> Result<()> {
    let database = config.member_dir().join("snap").join("db");
    if !database.exists() {
        return Ok(());
    }
    let what = format!(
        "this is etcd data, which kvd cannot use directly. {}. If the file is a snapshot, {}",
        remedies::migration(config),
        remedies::stray_snapshot(config)
    );
    Err(StartError::Identity { path: database, what }.into())
}

/// Syncs all directories above `dir` on its file system. Stops at the first one that this user may
/// not open, because an earlier start cannot have created anything there.
fn sync_above(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let device = dir.metadata()?.dev();
    for above in dir.ancestors().skip(1) {
        if above.metadata()?.dev() != device {
            break;
        }
        match File::open(above) {
            Ok(_) => kvd_base::directory::sync(above)?,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_permission_says_what_to_set_in_docker_and_kubernetes() {
        let refused = || io::Error::from(io::ErrorKind::PermissionDenied);
        let text = explain(Path::new("/not-there/member"), refused()).to_string();
        assert!(text.contains("/ belongs to user 0") && text.contains("`runAsUser: 0`"), "{text}");
        assert!(text.contains("fsGroup") && text.contains("`--user 0`"), "{text}");
        assert!(text.contains("create /not-there/member") && !text.contains("chown"), "{text}");
        let full = explain(Path::new("/"), io::Error::from(io::ErrorKind::StorageFull));
        assert!(!full.to_string().contains("user"), "{full}");
    }
}
