//! migrate: makes a data directory of kvd from the data directory of a stopped etcd.
//!
//! kvutl restores etcd's database like a snapshot, then applies the log entries that the database
//! lacks. It includes entries above the commit index, because etcd may have acknowledged them:
//!
//! - A cluster of one member acknowledges a write when the write is in its log, and records the new
//!   commit index later.
//! - In a larger cluster, the member with the newest log has every acknowledged write, but it does
//!   not know which entries the other members have.

use std::io::Write;
use std::time::Duration;

use kvd_mvcc::{Store, Table};
use kvd_state::Error;
use kvd_state::datadir::snapshot;

use super::restore::{data_dir, new_member};
use crate::args::Migrate;
use crate::etcd::cluster::Cluster;
use crate::etcd::directory::Directory;
use crate::etcd::replay::replay;
use crate::failure::{Failure, Outcome};

pub(crate) fn run(args: &Migrate, timeout: Duration, out: &mut dyn Write) -> Outcome {
    let target = data_dir(&args.member);
    if target.read_dir().is_ok() && !snapshot::is_empty(&target) {
        let setting = if args.member.config_file.is_some() {
            "data-dir in the config file"
        } else {
            "--data-dir"
        };
        return Err(Failure::new(format!(
            "{} is not empty: specify a new directory with {setting}",
            target.display()
        )));
    }
    let source = Directory::open(&args.from, args.from_wal_dir.as_deref(), timeout)?;
    let entries = source.entries()?;
    let mut cluster = source.database.cluster.clone();
    let restore = snapshot::Restore {
        // Only snapshot files have a hash.
        skip_hash_check: true,
        ..new_member(&source.database.path, &args.member)?
    };
    let mut content = String::new();
    restore.run_and(|store, position| {
        let engine = restore.engine;
        content = replay(store, engine, position, &entries, &mut cluster, content_of)
            .map_err(|failure| Error::Backup(failure.to_string()))?;
        Ok(())
    })?;
    tell_source(&source, &cluster, entries.len(), out)?;
    writeln!(out, "store: {content}")?;
    writeln!(out, "created: {}", target.display())?;
    tell_notes(&source, &cluster, out)
}

fn content_of(store: &Store) -> String {
    let count = |table, what: &str| counted(store.table_len(table) as u64, what);
    format!(
        "revision {}, {}, {}, {}, {}, {}",
        store.current_revision(),
        counted(store.keys_count(), "key"),
        count(Table::Lease, "lease"),
        count(Table::AuthUsers, "user"),
        count(Table::AuthRoles, "role"),
        count(Table::Alarm, "alarm"),
    )
}

/// Formats a number with its noun: `1 key`, `2 keys`.
fn counted(number: u64, what: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {what}{plural}")
}

/// Prints a summary of etcd's data directory.
fn tell_source(
    source: &Directory,
    cluster: &Cluster,
    taken: usize,
    out: &mut dyn Write,
) -> Outcome {
    let version = cluster.version.as_deref().unwrap_or("not set");
    write!(out, "etcd: cluster version {version}")?;
    if let Some(version) = &cluster.storage_version {
        write!(out, ", storage version {version}")?;
    }
    if let Some(version) = &cluster.downgrade {
        write!(out, ", downgrade to {version} in progress")?;
    }
    let log = &source.log;
    if let Some((member, id)) = log.metadata {
        write!(out, ", member {member:x} of cluster {id:x}")?;
    }
    writeln!(out)?;
    for (id, member) in &cluster.members {
        let urls = member.peer_urls.as_deref().unwrap_or_default().join(",");
        let learner = if member.is_learner { ", learner" } else { "" };
        let name = kvd_base::escape::line(&member.name);
        writeln!(out, "member: {id:x} {name}={urls}{learner}")?;
    }
    let database = &source.database;
    let path = database.path.display();
    let index = database.index;
    writeln!(out, "database: {path}, up to index {index}")?;
    let term = log.last_term.max(database.term);
    let last = log.last;
    writeln!(out, "log: up to term {term}, index {last}; entries taken from it: {taken}")?;
    Ok(())
}

/// Prints notes on incomplete and unacknowledged writes, on other members, and on data that is not
/// migrated.
fn tell_notes(source: &Directory, cluster: &Cluster, out: &mut dyn Write) -> Outcome {
    let log = &source.log;
    if let Some(file) = &log.torn {
        writeln!(
            out,
            "note: {} ends with a write that a crash interrupted. The write is skipped; etcd had not \
             acknowledged it",
            file.display()
        )?;
    }
    if cluster.members.len() > 1 {
        let sure = log.commit.max(source.database.index);
        if log.last > sure {
            writeln!(
                out,
                "note: etcd may not have acknowledged the entries after index {sure}. They are \
                 included, so that no acknowledged write is lost"
            )?;
        }
        writeln!(
            out,
            "note: another member of this etcd cluster may have newer writes. Run migrate for each \
             member and compare the lines that begin with \"log:\". The newest log has the highest \
             term, and the highest index in that term. Create all kvd members from that member's data"
        )?;
    }
    let v2 = &source.v2;
    if v2.keys > 0 || v2.writes > 0 {
        writeln!(
            out,
            "note: etcd's v2 store has {}, and the log has {} to that store. These v2 keys and writes are \
             not migrated. To keep them, copy them to kvd with a v2 client",
            counted(v2.keys as u64, "key"),
            counted(v2.writes as u64, "later write")
        )?;
    }
    Ok(())
}
