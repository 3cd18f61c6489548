//! Stores autopilot's bootstrap state in the data directory: a *nonce*, which is a random ID for this disk,
//! and a *promise*, which lists the members with which this member has agreed to found a cluster.
//!
//! ```text
//! NAME.etcd/autopilot/disk.json     {"nonce":"9f…","promise":{"epoch":3,"founders":[…]}}
//! NAME.etcd/member.removed          data of a member that was removed from the cluster; one copy
//! WAL-DIR.removed                   that member's log (WAL-DIR/set-aside if WAL-DIR is a mount point)
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use kvd_autopilot::bootstrap::Promise;
use kvd_state::datadir::directories;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The subdirectory that receives a directory's content if the directory itself cannot be renamed.
const SET_ASIDE_DIR: &str = "set-aside";

/// Autopilot's bootstrap state in the data directory. Every method syncs its changes before it returns.
#[derive(Debug)]
pub struct Disk {
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    state: Mutex<DiskRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DiskRecord {
    nonce: String,
    promise: Option<Promise>,
}

impl Disk {
    /// Reads the state, or creates it with a new nonce.
    ///
    /// Fails if a directory or file cannot be created, read or decoded.
    pub fn open(data_dir: &Path, wal_dir: Option<&Path>) -> anyhow::Result<Disk> {
        let dir = data_dir.join("autopilot");
        if dir.exists() {
            directories::create(&[data_dir, &dir])?;
        } else {
            directories::create_durably(&[data_dir, &dir])?;
        }
        let path = dir.join("disk.json");
        let empty_record = DiskRecord { nonce: String::new(), promise: None };
        let state = match fs::read(&path)
            .map(|bytes| parse_record(&String::from_utf8_lossy(&bytes)))
        {
            Ok(Some(state)) => state,
            // A damaged file can be replaced once the disk holds a member, because the agreed list of
            // founders is needed only before the cluster starts.
            Ok(None) if data_dir.join("member").join("identity").exists() => {
                tracing::warn!(path = %path.display(), "replacing a damaged autopilot state file");
                empty_record
            }
            Ok(None) => anyhow::bail!(
                "{} cannot be read by this version of kvd: restore it, or move the data \
                 directory away to start without data",
                path.display()
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => empty_record,
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        };
        let disk = Disk {
            data_dir: data_dir.to_owned(),
            wal_dir: wal_dir.map(Path::to_owned),
            state: Mutex::new(state),
        };
        if disk.nonce().is_empty() {
            disk.renew()?;
        } else {
            // Sync the directory, in case an earlier start crashed after creating the file but before syncing
            // its directory entry.
            sync(&dir)?;
        }
        Ok(disk)
    }

    /// Returns the random number that identifies this disk.
    pub fn nonce(&self) -> String {
        self.state.lock().nonce.clone()
    }

    /// Returns this member's saved agreement to found a cluster with certain members, if it has made one.
    pub fn promise(&self) -> Option<Promise> {
        self.state.lock().promise.clone()
    }

    /// Durably records that this member has agreed to found a cluster with the members in `promise`,
    /// replacing any earlier agreement.
    ///
    /// Fails if the file cannot be written or synced. The disk may then hold the old agreement or the new
    /// one.
    pub fn set_promise(&self, promise: &Promise) -> anyhow::Result<()> {
        let mut state = self.state.lock();
        let new_record = DiskRecord { promise: Some(promise.clone()), ..state.clone() };
        self.write(&new_record)?;
        *state = new_record;
        Ok(())
    }

    /// Gives the disk a new random ID and forgets any agreement to found a cluster, so that peers treat it as
    /// a new disk.
    ///
    /// Fails if the state file cannot be written or synced.
    pub fn renew(&self) -> anyhow::Result<()> {
        let new_record = DiskRecord {
            nonce: format!("{:032x}", u128::from_be_bytes(kvd_state::datadir::identity::random()?)),
            promise: None,
        };
        self.write(&new_record)?;
        *self.state.lock() = new_record;
        Ok(())
    }

    /// Moves a removed member's data aside, replacing any older copy, and gives the disk a new nonce.
    ///
    /// Fails if a directory cannot be moved.
    pub fn set_aside(&self) -> anyhow::Result<()> {
        // Move a separate log directory first. After a crash in between, the member directory remains, so the
        // next start repeats these steps.
        let mut paths_to_move = Vec::new();
        paths_to_move.extend(self.wal_dir.clone());
        paths_to_move.push(self.data_dir.join("member"));
        self.renew()?;
        for path in paths_to_move {
            let Some(kept_as) = move_aside(&path)? else {
                continue;
            };
            tracing::warn!(
                data = %path.display(),
                kept_as = %kept_as.display(),
                remedy = format!(
                    "if the cluster has lost writes, for example through --force-new-cluster, this may be \
                     their only copy, and it is overwritten if this member is removed again. {}",
                    kvd_state::datadir::remedies::SAVE_SET_ASIDE
                ),
                "this member was removed from the cluster, or its data no longer matches the cluster's: \
                 the data is set aside, and the member joins again"
            );
        }
        Ok(())
    }

    fn write(&self, state: &DiskRecord) -> anyhow::Result<()> {
        let dir = self.data_dir.join("autopilot");
        let path = dir.join("disk.json");
        let text = json!({ "nonce": state.nonce, "promise": state.promise }).to_string();
        kvd_base::directory::replace(&path, 0o666, text.as_bytes())
            .with_context(|| path.display().to_string())
    }
}

/// Renames a directory and returns the new path, or `None` if there is nothing to move.
fn move_aside(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    if !path.exists() {
        return Ok(None);
    }
    let aside_path = path.with_extension("removed");
    let rename_result =
        remove_previous_copy(&aside_path).and_then(|()| fs::rename(path, &aside_path));
    let Err(error) = rename_result else {
        if let Some(parent) = path.parent() {
            sync(parent)?;
        }
        return Ok(Some(aside_path));
    };
    // Renaming fails for a mount point, and in a directory of another user.
    move_content_aside(path)
        .with_context(|| format!("cannot move {} aside ({error})", path.display()))
}

/// Moves the content of a directory into a subdirectory.
fn move_content_aside(path: &Path) -> io::Result<Option<PathBuf>> {
    let aside_path = path.join(SET_ASIDE_DIR);
    let mut paths_to_move = Vec::new();
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if name != SET_ASIDE_DIR && name != "lost+found" {
            paths_to_move.push(name);
        }
    }
    if paths_to_move.is_empty() {
        // An earlier attempt moved everything already.
        return Ok(None);
    }
    // Move the `removed` marker file last. If the move is interrupted, the next startup then finds the marker
    // and tries again.
    paths_to_move.sort_by_key(|name| name == "removed");
    remove_previous_copy(&aside_path)?;
    fs::create_dir(&aside_path)?;
    for name in paths_to_move {
        fs::rename(path.join(&name), aside_path.join(&name))?;
    }
    kvd_base::directory::sync(&aside_path)?;
    kvd_base::directory::sync(path)?;
    Ok(Some(aside_path))
}

/// Deletes any data that was previously moved aside to `aside_path`.
fn remove_previous_copy(aside_path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(aside_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn sync(dir: &Path) -> anyhow::Result<()> {
    kvd_base::directory::sync(dir).with_context(|| dir.display().to_string())
}

fn parse_record(text: &str) -> Option<DiskRecord> {
    let value: Value = serde_json::from_str(text).ok()?;
    let promise = value.get("promise").cloned().unwrap_or(Value::Null);
    Some(DiskRecord {
        nonce: value.get("nonce")?.as_str()?.to_owned(),
        promise: serde_json::from_value(promise).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use kvd_autopilot::bootstrap::Founder;

    use super::*;

    #[test]
    fn a_promise_outlives_the_process_and_a_removed_member_begins_anew() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let disk = Disk::open(&data, None).unwrap();
        let promise = Promise {
            epoch: 3,
            founders: vec![Founder {
                name: "a".into(),
                peer_urls: vec!["http://a:1".into()],
                nonce: disk.nonce(),
            }],
        };
        disk.set_promise(&promise).unwrap();
        let again = Disk::open(&data, None).unwrap();
        assert_eq!((again.nonce(), again.promise()), (disk.nonce(), Some(promise)));

        for content in ["first", "second"] {
            fs::create_dir(data.join("member")).unwrap();
            fs::write(data.join("member/x"), content).unwrap();
            let before = again.nonce();
            again.set_aside().unwrap();
            assert_ne!(again.nonce(), before);
            assert_eq!(again.promise(), None);
            assert!(!data.join("member").exists());
            assert_eq!(fs::read_to_string(data.join("member.removed/x")).unwrap(), content);
        }
        fs::write(data.join("autopilot/disk.json"), "{}").unwrap();
        assert!(Disk::open(&data, None).is_err());
    }

    #[test]
    fn the_content_of_a_mount_point_is_set_aside_within() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let aside_path = log.join(SET_ASIDE_DIR);
        fs::create_dir_all(log.join("lost+found")).unwrap();
        assert_eq!(move_content_aside(&log).unwrap(), None);
        for content in ["first", "second"] {
            fs::write(log.join("1.wal"), content).unwrap();
            assert_eq!(move_content_aside(&log).unwrap(), Some(aside_path.clone()));
            assert_eq!(fs::read_to_string(aside_path.join("1.wal")).unwrap(), content);
            assert!(!log.join("1.wal").exists());
        }
        assert_eq!(move_content_aside(&log).unwrap(), None);
        assert!(aside_path.join("1.wal").exists() && log.join("lost+found").exists());
    }
}
