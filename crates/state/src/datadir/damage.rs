//! Records damage in the data directory, so that it outlives the process.
//!
//! - `member/damaged` exists from a finding until the member has started with a whole store. It has the
//!   finding, and the number of repairs that have failed.
//! - `member/checks` has the last scrub, the last finding, the last repair, and their numbers.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

use kvd_base::clock::unix_seconds;
use kvd_mvcc::EngineKind;
use kvd_raft::wal;
use serde::{Deserialize, Serialize};

use super::{identity, remedies, sealed, spare};
use crate::config::Config;
use crate::error::{Error, Result, StartError};

const MARKER: &str = "damaged";

/// The kind of a finding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageKind {
    /// A check of the store has failed.
    #[default]
    Store,
    /// The store differs from that of the majority.
    Minority,
    /// A check of the write-ahead log has failed.
    Log,
    /// A small file differs from its copy.
    File,
}

impl fmt::Display for DamageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DamageKind::Store => "the store is damaged",
            DamageKind::Minority => "the store differs from that of the majority",
            DamageKind::Log => "the write-ahead log is damaged",
            DamageKind::File => "a file of the data directory is damaged",
        })
    }
}

/// A finding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// The damaged part.
    pub kind: DamageKind,
    /// The failed check. It may name users and roles.
    pub detail: String,
    /// The last entry that the log no longer has, if that is known. A new store must have it.
    pub purged_index: u64,
    /// True if a read or a checksum has failed, so that another check of the files may pass.
    #[serde(default)]
    pub is_of_read: bool,
}

impl Damage {
    /// Describes a finding.
    pub fn new(kind: DamageKind, detail: impl fmt::Display) -> Damage {
        Damage { kind, detail: detail.to_string(), purged_index: 0, is_of_read: false }
    }

    /// Returns the finding that `error` of the store shows, if it is one.
    pub fn of_store(error: &kvd_mvcc::Error) -> Option<Damage> {
        let is_damage = matches!(error, kvd_mvcc::Error::Corrupt { .. });
        is_damage.then(|| Damage { is_of_read: true, ..Damage::new(DamageKind::Store, error) })
    }

    /// Returns the finding that `error` shows, if it is one.
    pub fn of(error: &Error) -> Option<Damage> {
        match error {
            Error::Store(error) => Damage::of_store(error),
            Error::Raft(kvd_raft::Error::StoreBehindLog { purged, .. }) => {
                Some(Damage { purged_index: purged.0, ..Damage::new(DamageKind::Store, error) })
            }
            _ => None,
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.detail)
    }
}

/// The content of `member/damaged`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Marker {
    /// The finding.
    pub damage: Damage,
    /// Number of new stores that were written since the finding.
    pub repairs: u32,
    /// True if the last of them has replaced the damaged one, and has failed no check.
    pub is_replaced: bool,
}

impl Marker {
    /// Returns the path of the marker.
    pub fn path(config: &Config) -> PathBuf {
        config.member_dir().join(MARKER)
    }

    /// Returns the marker, or `None` if there is none.
    pub fn load(member_dir: &Path) -> Option<Marker> {
        let path = member_dir.join(MARKER);
        path.exists().then(|| sealed::load(&path).unwrap_or_default())
    }

    /// Errors: [`Error::Io`].
    pub fn save(&self, config: &Config) -> Result<()> {
        sealed::save(&Marker::path(config), self)
    }
}

/// The content of `member/checks`. Times are seconds since 1970.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Checks {
    /// The end of the last scrub.
    pub last_scrub: Option<i64>,
    /// Number of findings.
    pub findings: u64,
    /// The time and kind of the last one.
    pub last_finding: Option<(i64, DamageKind)>,
    /// Number of repairs.
    pub repairs: u64,
    /// The time of the last one.
    pub last_repair: Option<i64>,
    /// Number of starts after a finding since the last comparison that agreed.
    #[serde(default)]
    pub unconfirmed_repairs: u32,
    /// The last start from a [copy of a running member](super::copied).
    pub started_from_copy: Option<i64>,
}

impl Checks {
    fn path(config: &Config) -> PathBuf {
        config.member_dir().join("checks")
    }

    /// Reads the file. One that is missing or damaged counts as empty.
    pub fn load(config: &Config) -> Checks {
        sealed::load(&Checks::path(config)).unwrap_or_default()
    }

    /// Changes the file, and returns its new content. `change` gets the time. A failure is logged, because
    /// the file only informs.
    pub fn update(config: &Config, change: impl FnOnce(&mut Checks, i64)) -> Checks {
        // Several tasks change the file.
        let _lock = File::open(config.member_dir()).and_then(|dir| dir.lock().map(|()| dir));
        let mut checks = Checks::load(config);
        change(&mut checks, unix_seconds());
        if let Err(error) = sealed::save(&Checks::path(config), &checks) {
            tracing::warn!(%error, "cannot record the result of a check");
        }
        checks
    }
}

/// The moment at which a member has found damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The next start will find it again.
    AtStart,
    /// The member may be able to start, and to serve until it reads the same data.
    WhileServing,
}

/// Logs and records a finding, so that the next start repairs the member. `has_whole_log` tells if the log
/// could rebuild the store.
///
/// Errors: [`StartError::Unrepairable`] if no other member can help; [`Error::Io`].
pub fn record(
    config: &Config,
    damage: &Damage,
    found: Found,
    has_whole_log: impl FnOnce() -> bool,
) -> Result<()> {
    tracing::error!(%damage, "found damage: this member stops serving");
    if damage.kind == DamageKind::Log {
        // The next start finds it again, and counts it.
        return Ok(());
    }
    count_finding(config, damage.kind);
    if identity::is_removed(&config.data_dir) {
        return Err(StartError::Unrepairable(format!(
            "{damage}, and the member was removed from its cluster: move its data directory away, and add it \
             again. Keep the directory: after --force-new-cluster, it may hold the only copy of some writes"
        )).into());
    }
    if !can_be_repaired(config) {
        let may_start = found == Found::WhileServing && damage.is_of_read;
        let situation = remedies::Situation {
            members: remedies::Members::Single,
            has_whole_log: has_whole_log(),
            may_start,
        };
        let ways = remedies::ways_out(config, situation);
        return Err(StartError::Unrepairable(format!(
            "{damage}; no other member has a copy, and nothing was removed. If the disk fault was \
             temporary, start the member again. {ways}"
        ))
        .into());
    }
    let marker = Marker {
        damage: damage.clone(),
        repairs: Marker::load(&config.member_dir()).map_or(0, |marker| marker.repairs),
        is_replaced: false,
    };
    marker.save(config)
}

/// Returns true if a log has all entries since the cluster began.
pub fn is_whole(log: &wal::Inspection) -> bool {
    log.purged.is_none() && log.entries > 0
}

/// Returns true if the log of a member that does not run [is whole](is_whole).
pub fn has_whole_log(config: &Config) -> bool {
    let Ok(Some(identity)) = identity::load(&config.data_dir) else {
        return false;
    };
    let log = wal::inspect(
        &config.wal_path(),
        identity.cluster_id,
        identity.member_id.0,
        &mut |_, _, _| {},
    );
    log.is_ok_and(|log| is_whole(&log))
}

/// Counts a finding.
pub fn count_finding(config: &Config, kind: DamageKind) {
    Checks::update(config, |checks, now| {
        checks.findings += 1;
        checks.last_finding = Some((now, kind));
    });
}

/// Writes the small files again that differ from their [copies](spare).
///
/// Errors: [`Error::Io`].
pub fn restore_files(config: &Config) -> Result<()> {
    if let Some(path) = spare::unreadable(&config.member_dir()) {
        // It stays until the member has started. The read error may pass, and a repair needs its URLs.
        tracing::warn!(path = %path.display(), "replacing a damaged file");
        count_finding(config, DamageKind::File);
    }
    for (path, text) in spare::damaged_files(&config.member_dir()) {
        identity::write_durably(&path, text.as_bytes())?;
        tracing::warn!(path = %path.display(), "repaired a damaged file from its copy");
        count_finding(config, DamageKind::File);
    }
    Ok(())
}

/// Returns the finding for which the store in `member_dir` must be replaced, if there is one.
pub fn unrepaired(member_dir: &Path) -> Option<Damage> {
    let marker = Marker::load(member_dir).filter(|marker| !marker.is_replaced);
    marker.map(|marker| marker.damage)
}

/// Returns true if the member knows others that may have a copy of its store.
pub fn can_be_repaired(config: &Config) -> bool {
    config.store.engine != EngineKind::Memory
        && identity::path(config).exists()
        && !spare::peers(config).is_empty()
}

/// Removes the marker of a member that has started, and counts its repair.
///
/// Errors: [`Error::Io`].
pub fn record_start(config: &Config) -> Result<()> {
    let Some(marker) = Marker::load(&config.member_dir()) else {
        return Ok(());
    };
    let path = Marker::path(config);
    std::fs::remove_file(&path).map_err(|source| Error::Io { path, source })?;
    Checks::update(config, |checks, now| {
        checks.unconfirmed_repairs += 1;
        if marker.is_replaced {
            tracing::warn!(damage = %marker.damage, "this member has repaired itself");
            checks.repairs += 1;
            checks.last_repair = Some(now);
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_that_cannot_read_the_spare_file_keeps_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = identity::tests::config(dir.path());
        std::fs::create_dir(config.member_dir()).expect("a directory");
        let path = config.member_dir().join("spare");
        std::fs::write(&path, "unreadable").expect("a file");
        restore_files(&config).expect("a start");
        assert_eq!(spare::unreadable(&config.member_dir()), Some(path));

        spare::update(&config.member_dir(), Vec::new()).expect("a new file");
        assert_eq!(spare::unreadable(&config.member_dir()), None);
    }
}
