//! Finds the database and the log of a stopped etcd, and the log entries that the database lacks.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use kvd_bbolt::Reader;
use prost::Message;
use serde::Deserialize;

use super::cluster::Cluster;
use super::messages::{Entry, RaftSnapshot, SnapFile};
use super::request::changes_v2;
use super::wal::Log;
use crate::failure::{Failure, Outcome};

/// Pause between attempts to take the lock.
const LOCK_POLL: Duration = Duration::from_millis(100);

/// The data directory of a stopped etcd, locked while this value exists.
pub(crate) struct Directory {
    pub(crate) database: Database,
    pub(crate) log: Log,
    /// The amount of data of API version 2.
    pub(crate) v2: V2,
    /// The lock that keeps etcd from starting.
    _lock: File,
}

/// The database to restore.
pub(crate) struct Database {
    pub(crate) path: PathBuf,
    /// The index of the last log entry that the database contains.
    pub(crate) index: u64,
    /// The term of that entry. 0 if the database is of etcd 3.4, which does not store it.
    pub(crate) term: u64,
    /// The members and versions as of that entry.
    pub(crate) cluster: Cluster,
}

/// The amount of data of API version 2, which is not migrated.
#[derive(Debug, Default)]
pub(crate) struct V2 {
    /// The log index of the newest Raft snapshot. 0 if there is none.
    index: u64,
    /// Number of clients' keys in that snapshot.
    pub(crate) keys: usize,
    /// Number of clients' writes in the log after that snapshot.
    pub(crate) writes: usize,
}

impl Directory {
    /// Opens the data directory `dir`. Reads the log from `wal_dir` if that is given. Waits up to
    /// `timeout` for a running etcd to stop; 0 waits without a limit.
    ///
    /// Fails if `dir` is not a data directory of etcd, etcd is running, or a file is damaged or
    /// missing.
    pub(crate) fn open(
        dir: &Path,
        wal_dir: Option<&Path>,
        timeout: Duration,
    ) -> Outcome<Directory> {
        let member = member_dir(dir)?;
        let snap = member.join("snap");
        let path = snap.join("db");
        let lock = lock(&path, timeout)?;
        let mut database = Database::open(path)?;
        let mut v2 = V2::load(&snap)?;
        let own_wal = member.join("wal");
        let from = database.index.min(v2.index);
        let log = Log::read(wal_dir.unwrap_or(&own_wal), from)?;
        if log.received > database.index {
            // etcd may have stopped after it received a leader's database and before it used it.
            let received = snap.join(format!("{:016x}.snap.db", log.received));
            if received.exists() {
                database = Database::open(received)?;
            }
        }
        v2.writes = log.range(v2.index).filter(|entry| changes_v2(entry)).count();
        Ok(Directory { database, log, v2, _lock: lock })
    }

    /// Returns the log entries that the database lacks.
    ///
    /// Fails if some of them are missing from the log.
    pub(crate) fn entries(&self) -> Outcome<Vec<&Entry>> {
        self.log.after(self.database.index)
    }
}

/// Returns the directory `member` in the data directory `dir`.
///
/// Fails if `dir` is not a data directory of etcd, or if this user may not read it.
fn member_dir(dir: &Path) -> Outcome<PathBuf> {
    let member = dir.join("member");
    let path = dir.display();
    let database = member.join("snap").join("db");
    let problem = if let Err(error) = database.metadata()
        && error.kind() == ErrorKind::PermissionDenied
    {
        format!(
            "cannot read {path}: {error}; run kvutl as the directory's owner or as root (in Docker, with \
             `--user 0`)"
        )
    } else if !dir.exists() {
        format!("{path} does not exist: specify etcd's data directory with --from")
    } else if member.join("store").exists() || member.join("identity").exists() {
        format!("{path} is a kvd data directory, not an etcd one: kvd can use it without migration")
    } else if dir.join("snap").exists() {
        format!("{path} is a subdirectory of a data directory: specify its parent directory")
    } else if !member.exists() {
        format!(
            "{path} is not an etcd data directory, because it has no subdirectory \"member\": specify \
             the directory that etcd uses as --data-dir"
        )
    } else if !database.exists() {
        format!("{path} has no database (member/snap/db): specify a directory that etcd has used")
    } else {
        return Ok(member);
    };
    Err(Failure::new(problem))
}

/// Locks the database, which a running etcd keeps locked. Waits up to `timeout`; 0 waits without a
/// limit.
fn lock(database: &Path, timeout: Duration) -> Outcome<File> {
    let named = || database.display().to_string();
    let file = File::open(database).with_context(named)?;
    let started = Instant::now();
    loop {
        match file.try_lock_shared() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error).with_context(named)?,
            Err(TryLockError::WouldBlock) if timeout.is_zero() || started.elapsed() < timeout => {
                thread::sleep(LOCK_POLL);
            }
            Err(TryLockError::WouldBlock) => {
                return Err(Failure::new(format!(
                    "{} is in use: stop etcd first. To copy the data of a running etcd, use \
                     `etcdctl snapshot save` and `kvutl snapshot restore`",
                    database.display()
                )));
            }
        }
    }
}

impl Database {
    fn open(path: PathBuf) -> Outcome<Database> {
        let (index, term, cluster) = read_database(&path).map_err(|failure| {
            Failure::new(format!(
                "{}: {failure}. If the file is damaged, use the data directory of another member \
                 of the etcd cluster, or a snapshot",
                path.display()
            ))
        })?;
        Ok(Database { path, index, term, cluster })
    }
}

/// Returns the applied index, its term and the cluster.
fn read_database(path: &Path) -> Outcome<(u64, u64, Cluster)> {
    let reader = Reader::open(File::open(path)?)?;
    let index = number(&reader, b"consistent_index")?;
    Ok((index, number(&reader, b"term")?, Cluster::load(&reader)?))
}

/// Reads a number from a database's bucket `meta`. Returns 0 if the key does not exist.
fn number(database: &Reader, key: &[u8]) -> Outcome<u64> {
    let value = database.get(b"meta", key)?.unwrap_or_default();
    match value[..].try_into() {
        Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
        Err(_) if value.is_empty() => Ok(0),
        Err(_) => Err(Failure::new(format!(
            "the value of meta/{} is not 8 bytes long",
            String::from_utf8_lossy(key)
        ))),
    }
}

/// A key or directory of API version 2. Raft snapshots hold the tree of them in JSON.
#[derive(Deserialize)]
struct Node {
    /// The content of a directory. `None` for a key.
    #[serde(rename = "Children")]
    children: Option<BTreeMap<String, Node>>,
}

#[derive(Deserialize)]
struct Tree {
    #[serde(rename = "Root")]
    root: Node,
}

impl Node {
    fn keys(&self) -> usize {
        match &self.children {
            None => 1,
            Some(children) => children.values().map(Node::keys).sum(),
        }
    }
}

impl V2 {
    /// Reads the newest Raft snapshot in the directory `snap`. Skips damaged ones, as etcd does.
    fn load(snap: &Path) -> Outcome<V2> {
        let mut files = Vec::new();
        for entry in fs::read_dir(snap).with_context(|| snap.display().to_string())? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "snap") {
                files.push(path);
            }
        }
        // Names are term and index in hexadecimal with a fixed width, so they sort by age.
        files.sort();
        for path in files.into_iter().rev() {
            match V2::read(&path) {
                Ok(v2) => return Ok(v2),
                Err(error) => tracing::warn!(
                    file = %path.display(),
                    %error,
                    "skipped an unreadable Raft snapshot; v3 keys are unaffected"
                ),
            }
        }
        Ok(V2::default())
    }

    fn read(path: &Path) -> Outcome<V2> {
        let file = SnapFile::decode(fs::read(path)?.as_slice())?;
        if crc32c::crc32c(&file.data) != file.crc {
            return Err(Failure::new("the checksum does not match"));
        }
        let snapshot = RaftSnapshot::decode(file.data)?;
        let tree: Tree = serde_json::from_slice(&snapshot.data)?;
        // Clients' keys are below `/1`, etcd's own below `/0`.
        let clients = tree.root.children.as_ref().and_then(|nodes| nodes.get("1"));
        Ok(V2 {
            index: snapshot.metadata.unwrap_or_default().index,
            keys: clients.map_or(0, Node::keys),
            writes: 0,
        })
    }
}
