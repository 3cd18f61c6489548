//! Finds the write-ahead log of a member, and refuses to start without it.
//!
//! The log contains votes and acknowledged writes that the store lacks. A member that has run before must not
//! continue with an empty log or an older copy, which could happen if `--wal-dir` has changed or its disk is
//! not mounted.
//!
//! A restore writes a new log, but usually keeps the IDs. So a log from before the restore would pass for the
//! member's own, and its entries would be applied to the restored store.
//!
//! A log that was deleted from its usual location is different: if the cluster has other members, they send
//! the entries again.
//!
//! From the first start, the file `member/wal-dir` records the log's directory. Data from earlier versions
//! lacks that file, in which case a non-empty store, or a log in the data directory, shows that the member
//! has run.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use kvd_base::ids::{LogIndex, Term};
use kvd_raft::wal;

use crate::config::Config;
use crate::datadir::identity::{self, Identity};
use crate::error::{Error, Result, StartError};

/// The write-ahead log's default directory, relative to `member/`.
const DEFAULT_DIR: &str = "wal";
/// The file in `member/` that records which directory held the write-ahead log at the last start.
const RECORD: &str = "wal-dir";

/// The file in `member/` that holds a second copy of the Raft vote, in case the log is lost.
pub const VOTE_COPY: &str = "vote-copy";

/// Returns true if an earlier start created a write-ahead log, even if it has since been moved or lost.
pub fn has_begun(config: &Config) -> bool {
    record_path(config).exists()
}

/// Checks that the write-ahead log is in the configured directory. `applied` is the last index applied to the
/// store. If `has_peers` is set, a deleted log is tolerated, because the peers can resend the entries.
///
/// Fails with [`StartError::Identity`] if the member has run before and its log is missing, or is older than
/// the store or than the log that the last start used.
pub fn check(config: &Config, applied: Option<LogIndex>, has_peers: bool) -> Result<()> {
    let Some(identity) = identity::load(&config.data_dir)? else {
        return Ok(());
    };
    let here = config.wal_path();
    let recorded = recorded(config)?;
    if has_log(config, &here)? {
        return match recorded.filter(|dir| !is_same(dir, &here)) {
            Some(before) => check_moved(config, &identity, &before, applied),
            None => Ok(()),
        };
    }
    let inside = config.member_dir().join(DEFAULT_DIR);
    let mut elsewhere = None;
    for dir in recorded.iter().chain([&inside]) {
        if elsewhere.is_none() && !is_same(dir, &here) && has_log(config, dir)? {
            elsewhere = Some(dir.clone());
        }
    }
    if recorded.is_none() && elsewhere.is_none() && applied.is_none() {
        // The first start was interrupted before it created the log.
        return Ok(());
    }
    // Decide whether the write-ahead log was deleted, or its disk is merely not mounted. The disk is known to
    // be mounted if the log belongs inside the data directory, or if its lock file or vote file is there.
    let is_mounted = (config.wal_dir.is_none() && !here.is_symlink())
        || ["LOCK", wal::VOTE_FILE].iter().any(|name| here.join(name).exists());
    let is_in_place = recorded.as_ref().is_some_and(|dir| is_same(dir, &here));
    let is_deleted = is_mounted && is_in_place && elsewhere.is_none();
    if is_deleted && (has_peers || config.force_new_cluster) {
        return Ok(());
    }
    let hint = match (&elsewhere, &recorded) {
        (Some(dir), _) => {
            format!(
                "This member has a write-ahead log in {}: {}",
                dir.display(),
                advice_for(dir, config)
            )
        }
        (None, Some(dir)) if !is_same(dir, &here) => {
            format!("The last start used the log in {}, which is missing as well", dir.display())
        }
        _ if is_deleted => {
            "If the log is lost for good, restore the newest backup, or start once with \
                            --force-new-cluster to continue without the last writes"
                .to_owned()
        }
        _ if is_in_place => format!(
            "Check --wal-dir. If the right disk is mounted and the log is lost for good, create the \
             empty file {} to confirm that, and start again",
            here.join("LOCK").display()
        ),
        _ => "Check --wal-dir".to_owned(),
    };
    Err(StartError::Identity {
        path: here,
        what: format!(
            "this directory lacks the write-ahead log of the member, which has acknowledged writes. \
             Is its disk mounted? {hint}. Nothing was changed"
        ),
    }.into())
}

/// Records the log's location after a successful start. A failure is only logged, because a full disk must
/// not prevent a start.
pub fn record_start(config: &Config) {
    if let Err(error) = record(&config.member_dir(), config.wal_dir.as_deref()) {
        tracing::warn!(%error, "cannot record the location of the write-ahead log");
    }
}

/// Records in `member_dir` that the log is in `wal_dir`, or in the default location if that is `None`.
pub fn record(member_dir: &Path, wal_dir: Option<&Path>) -> Result<()> {
    let dir = match wal_dir {
        // Use a relative path, so that the data directory can be moved as a whole.
        None => PathBuf::from(DEFAULT_DIR),
        Some(dir) => resolved(dir),
    };
    let mut line = dir.into_os_string().into_vec();
    line.push(b'\n');
    let path = member_dir.join(RECORD);
    if fs::read(&path).is_ok_and(|before| before == line) {
        return Ok(());
    }
    identity::write_durably(&path, &line)
}

/// Returns true if the store, which is at `position`, was restored and no member has started on it since.
pub(super) fn is_freshly_restored(config: &Config, position: &kvd_mvcc::Position) -> bool {
    // A restore writes no copy of the vote, but every start does.
    kvd_raft::is_seeded(position.bytes.clone()) && !config.member_dir().join(VOTE_COPY).exists()
}

/// At the first start after a restore, fails unless the log is the empty one that the restore wrote. This
/// finds a log from before the restore even if the new log is gone, or hidden under a mount.
pub fn check_restored(config: &Config, position: &kvd_mvcc::Position) -> Result<()> {
    if is_freshly_restored(config, position)
        && has_log(config, &config.wal_path())?
        && let Some(identity) = identity::load(&config.data_dir)?
        && read_log_end(&identity, &config.wal_path())
            .is_none_or(|(_, last)| last.0 != position.index)
    {
        let what = format!(
            "this write-ahead log predates the restore of {}, or is unreadable. Move both away, and \
             repeat the restore as in docs/backup.md#restore-a-cluster-from-a-snapshot. Nothing was changed",
            config.data_dir.display()
        );
        return Err(StartError::Identity { path: config.wal_path(), what }.into());
    }
    Ok(())
}

/// Fails if the configured directory holds any other log than the one that was last used, in `before`.
fn check_moved(
    config: &Config,
    identity: &Identity,
    before: &Path,
    applied: Option<LogIndex>,
) -> Result<()> {
    let here = config.wal_path();
    let what = match (read_log_end(identity, before), read_log_end(identity, &here), applied) {
        (Some(end_before), Some(end_here), _) if end_before > end_here => format!(
            "this is an older copy of the member's write-ahead log. The newest one is in {}: {}",
            before.display(),
            advice_for(before, config)
        ),
        // A copy cannot be longer than its original.
        (Some(end_before), end_here, _)
            if end_before.1 > LogIndex(0) && end_here != Some(end_before) =>
        {
            format!(
                "this write-ahead log differs from the store's own log in {}, and may predate a restore. If \
                 you have restored the store, move the files in {} away, and then {}",
                before.display(),
                here.display(),
                advice_for(before, config)
            )
        }
        (_, Some((_, last)), Some(applied)) if applied > last => format!(
            "this is an older copy of the member's write-ahead log: it ends at entry {last}, but the store \
             has entry {applied}. The last start used the log in {}: is its disk mounted?",
            before.display()
        ),
        // If the log is unreadable, opening it will report the damage.
        _ => return Ok(()),
    };
    Err(StartError::Identity {
        path: here,
        what: format!(
            "{what}. If you are sure that this is the right log, remove {}",
            record_path(config).display()
        ),
    }
    .into())
}

/// Returns the term of the saved vote and the last index of the log in `dir`, or `None` if it cannot be read.
fn read_log_end(identity: &Identity, dir: &Path) -> Option<(Term, LogIndex)> {
    let cluster = identity.cluster_id;
    let member = identity.member_id;
    let log = wal::inspect(dir, cluster, member.0, &mut |_, _, _| {}).ok()?;
    Some((
        Term(log.vote.map_or(0, |vote| vote.term)),
        LogIndex(log.last.map_or(0, |last| last.index)),
    ))
}

/// Returns advice for the operator on how to make the member use the write-ahead log that is in `dir`.
fn advice_for(dir: &Path, config: &Config) -> String {
    if is_same(dir, &config.member_dir().join(DEFAULT_DIR)) {
        "start without --wal-dir, or move that log to the configured directory".to_owned()
    } else {
        format!(
            "start with --wal-dir={}, or move that log to the configured directory",
            dir.display()
        )
    }
}

fn record_path(config: &Config) -> PathBuf {
    config.member_dir().join(RECORD)
}

/// Returns the log directory that the last start recorded, or `None` if the record is missing or invalid.
fn recorded(config: &Config) -> Result<Option<PathBuf>> {
    let path = record_path(config);
    match kvd_base::directory::read(&path) {
        Ok(line) => {
            let line = line.strip_suffix(b"\n").unwrap_or(&line);
            let is_valid = !line.is_empty() && !line.contains(&0);
            Ok(is_valid.then(|| config.member_dir().join(OsStr::from_bytes(line))))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { path, source }),
    }
}

fn has_log(config: &Config, dir: &Path) -> Result<bool> {
    match wal::exists(config.wal_disk.as_ref(), dir) {
        Ok(exists) => Ok(exists),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(Error::Io { path: dir.to_owned(), source }),
    }
}

/// Returns true if two paths lead to one directory.
fn is_same(left: &Path, right: &Path) -> bool {
    resolved(left) == resolved(right)
}

/// Returns the absolute path of a directory. Follows links if it exists.
fn resolved(dir: &Path) -> PathBuf {
    dir.canonicalize().or_else(|_| std::path::absolute(dir)).unwrap_or_else(|_| dir.to_owned())
}

#[cfg(test)]
mod tests {
    use kvd_base::ids::MemberId;
    use kvd_raft::{Member, seed_log};

    use super::*;

    const OWN: (u64, u64) = (7, 9);

    /// A member that has run before. Its log is in the data directory and ends at entry 1.
    struct Begun {
        folder: tempfile::TempDir,
        config: Config,
    }

    impl Begun {
        fn new() -> Begun {
            let folder = tempfile::tempdir().expect("a temporary directory");
            let config = identity::tests::config(&folder.path().join("data"));
            let member = Member {
                id: MemberId(OWN.1),
                name: "a".into(),
                peer_urls: vec!["http://a:1".into()],
                voter: true,
            };
            seed_log(&config.wal_path(), OWN.0, MemberId(OWN.1), &[member]).expect("a log");
            let identity = Identity {
                cluster_id: OWN.0,
                member_id: MemberId(OWN.1),
                token: String::new(),
                peers: Vec::new(),
            };
            identity::write(&identity::path(&config), &identity).expect("an identity");
            record(&config.member_dir(), None).expect("recorded");
            Begun { folder, config }
        }

        /// Sets `--wal-dir` to `name` beside the data directory.
        fn move_to(&mut self, name: &str) -> PathBuf {
            let dir = self.folder.path().join(name);
            self.config.wal_dir = Some(dir.clone());
            dir
        }

        fn forget_record(&self) {
            fs::remove_file(record_path(&self.config)).expect("removed");
        }

        fn refusal(&self, applied: Option<LogIndex>) -> String {
            check(&self.config, applied, true).expect_err("refused").to_string()
        }
    }

    fn copy(from: &Path, to: &Path) {
        fs::create_dir(to).expect("created");
        for file in fs::read_dir(from).expect("read") {
            let file = file.expect("read");
            fs::copy(file.path(), to.join(file.file_name())).expect("copied");
        }
    }

    #[test]
    fn a_member_does_not_start_without_its_log() {
        let mut member = Begun::new();
        let inside = member.config.wal_path();
        for applied in [None, Some(LogIndex(1))] {
            check(&member.config, applied, true).expect("the log is where it was");
            let missing = member.move_to("missing");
            let refused = member.refusal(applied);
            assert!(refused.contains("Is its disk mounted?"), "{refused}");
            assert!(refused.contains(&format!("log in {}", inside.display())), "{refused}");
            assert!(!missing.exists());
            let mount_point = member.move_to("mount-point");
            fs::create_dir_all(mount_point.join("lost+found")).expect("created");
            member.refusal(applied);
            member.config.wal_dir = None;
        }
        // Earlier versions did not record the log's location.
        member.forget_record();
        check(&member.config, Some(LogIndex(1)), true).expect("the log is where it was");
        member.move_to("missing");
        member.refusal(None);
        fs::remove_dir_all(&inside).expect("removed");
        member.refusal(Some(LogIndex(1)));
        check(&member.config, None, true).expect("the first start was interrupted");
    }

    #[test]
    fn a_deleted_log_is_left_to_the_other_members_if_its_disk_is_there() {
        let mut member = Begun::new();
        fs::remove_dir_all(member.config.wal_path()).expect("removed");
        check(&member.config, Some(LogIndex(1)), true).expect("others have the entries");
        let refused = check(&member.config, Some(LogIndex(1)), false).expect_err("it is alone");
        assert!(refused.to_string().contains("--force-new-cluster"), "{refused}");
        let own_disk = member.move_to("own-disk");
        fs::create_dir(&own_disk).expect("created");
        record(&member.config.member_dir(), Some(&own_disk)).expect("recorded");
        let refused = member.refusal(Some(LogIndex(1)));
        assert!(refused.contains("create the empty file"), "{refused}");
        fs::write(own_disk.join("LOCK"), "").expect("written");
        check(&member.config, Some(LogIndex(1)), true).expect("its disk is mounted");
    }

    #[test]
    fn a_moved_log_is_found_and_missed_when_its_disk_is_gone() {
        let mut member = Begun::new();
        let inside = member.config.wal_path();
        let moved = member.move_to("moved");
        fs::rename(&inside, &moved).expect("moved");
        check(&member.config, Some(LogIndex(1)), true).expect("moved by its owner");
        record(&member.config.member_dir(), Some(&moved)).expect("recorded");
        member.config.wal_dir = None;
        let refused = member.refusal(None);
        assert!(refused.contains(&format!("--wal-dir={}", moved.display())), "{refused}");
        fs::rename(&moved, moved.with_extension("unmounted")).expect("moved");
        let refused = member.refusal(None);
        assert!(refused.contains("missing as well"), "{refused}");
        member.move_to("moved");
        let refused = member.refusal(None);
        assert!(refused.contains("Is its disk mounted?"), "{refused}");
    }

    #[test]
    fn an_older_copy_of_the_log_is_refused_until_its_owner_insists() {
        let mut member = Begun::new();
        let inside = member.config.wal_path();
        let copied = member.move_to("copied");
        copy(&inside, &copied);
        check(&member.config, Some(LogIndex(1)), true).expect("an equal copy");
        let refused = member.refusal(Some(LogIndex(2)));
        assert!(refused.contains("the store has entry 2"), "{refused}");
        let log = wal::Wal::open(wal::Options::new(&inside, OWN.0, OWN.1)).expect("the log");
        let vote = wal::Vote { term: 2, node: OWN.1, committed: true };
        log.save_vote(vote, Box::new(|_| ())).expect("queued");
        log.close().expect("written");
        let refused = member.refusal(Some(LogIndex(1)));
        assert!(refused.contains("older copy"), "{refused}");
        assert!(refused.contains("start without --wal-dir"), "{refused}");
        member.forget_record();
        check(&member.config, Some(LogIndex(1)), true).expect("its owner insists");
    }
}
