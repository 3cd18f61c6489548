//! Records damage in the data directory, so that it outlives the process.
//!
//! - `member/damaged` exists from the moment damage is found until the member starts with an intact store. It
//!   contains the damage and the number of repair attempts.
//! - `member/checks` records the last scrub, damage and repair, and counts the damage found and the repairs.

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

/// Which part of the member's data is damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageKind {
    /// The store has failed an integrity check.
    #[default]
    Store,
    /// The store's contents differ from those on a majority of the members.
    Minority,
    /// The write-ahead log has failed an integrity check.
    Log,
    /// `member/identity` or a similar file is unreadable, or differs from its backup copy in `member/spare`.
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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    pub kind: DamageKind,
    /// A description of the failed check. It may contain user and role names.
    pub detail: String,
    /// The last index purged from the Raft log, or 0 if unknown. A store that replaces the damaged one must
    /// have applied at least this index, because the log cannot replay it.
    pub purged_index: u64,
    /// True if a read or a checksum failed. Such a failure can be transient, so a second check may pass.
    #[serde(default)]
    pub is_of_read: bool,
}

impl Damage {
    pub fn new(kind: DamageKind, detail: impl fmt::Display) -> Damage {
        Damage { kind, detail: detail.to_string(), purged_index: 0, is_of_read: false }
    }

    /// Returns the damage that a store error indicates, or `None` if the error is not about corruption.
    pub fn of_store(error: &kvd_mvcc::Error) -> Option<Damage> {
        let is_damage = matches!(error, kvd_mvcc::Error::Corrupt { .. });
        is_damage.then(|| Damage { is_of_read: true, ..Damage::new(DamageKind::Store, error) })
    }

    /// Returns the damage that `error` indicates: a corrupt store, or one that lacks entries already purged
    /// from the log. Returns `None` for other errors.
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

/// The contents of `member/damaged`, the file that tells the next start to repair the store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Marker {
    pub damage: Damage,
    /// How many times a repair has written a new store since the damage was found.
    pub repairs: u32,
    /// True if a repair has replaced the damaged store, and the new store has not failed any check.
    pub is_replaced: bool,
    /// True once this repair has [claimed](super::outvoted::claim) the folder for an outvoted store.
    #[serde(default)]
    pub owns_outvoted_folder: bool,
}

impl Marker {
    pub fn path(config: &Config) -> PathBuf {
        config.member_dir().join(MARKER)
    }

    /// Reads `member/damaged`, the file that tells a start to repair the store. Returns `None` if it does not
    /// exist. An unreadable file still counts as damage.
    pub fn load(member_dir: &Path) -> Option<Marker> {
        let path = member_dir.join(MARKER);
        path.exists().then(|| sealed::load(&path).unwrap_or_default())
    }

    /// Durably writes `member/damaged`, which the next start reads to decide on a repair.
    pub fn save(&self, config: &Config) -> Result<()> {
        sealed::save(&Marker::path(config), self)
    }
}

/// The member's history of integrity checks and repairs, kept in `member/checks`. Times are Unix seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Checks {
    /// When the last scrub, which verifies all stored data, finished.
    pub last_scrub: Option<i64>,
    /// How many times damage has been found.
    pub findings: u64,
    /// When damage was last found, and its kind.
    pub last_finding: Option<(i64, DamageKind)>,
    /// The number of repairs: one for each replaced store, and one for each rewritten segment file.
    pub repairs: u64,
    /// When the member last repaired itself, by replacing its store or rewriting a damaged segment file.
    pub last_repair: Option<i64>,
    /// How many times the member has restarted after damage without a later comparison confirming that its
    /// data matches the other members'.
    #[serde(default)]
    pub unconfirmed_repairs: u32,
    /// When the member last started from [a data directory that was copied while in use](super::copied).
    pub started_from_copy: Option<i64>,
}

impl Checks {
    fn path(config: &Config) -> PathBuf {
        config.member_dir().join("checks")
    }

    /// Reads `member/checks`. A missing or damaged file is treated as empty.
    pub fn load(config: &Config) -> Checks {
        sealed::load(&Checks::path(config)).unwrap_or_default()
    }

    /// Updates `member/checks` and returns the new contents. `change` receives the current Unix time. A write
    /// error is only logged, because the file is informational.
    pub fn update(config: &Config, change: impl FnOnce(&mut Checks, i64)) -> Checks {
        // Lock the directory, because several tasks update the file.
        let _lock = File::open(config.member_dir()).and_then(|dir| dir.lock().map(|()| dir));
        let mut checks = Checks::load(config);
        change(&mut checks, unix_seconds());
        if let Err(error) = sealed::save(&Checks::path(config), &checks) {
            tracing::warn!(%error, "cannot save the result of an integrity check in member/checks");
        }
        checks
    }
}

/// When the member found the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The damage was found during startup, so the next start would run into it again.
    AtStart,
    /// The damage was found while serving. A restart may succeed, until the damaged data is read again.
    WhileServing,
}

/// Logs and records damage, so that the next start repairs the member. `has_whole_log` reports whether the
/// store could be rebuilt from the log alone.
///
/// Fails with [`StartError::Unrepairable`] if no other member can supply the data. Also fails on an I/O
/// error.
pub fn record(
    config: &Config,
    damage: &Damage,
    found: Found,
    has_whole_log: impl FnOnce() -> bool,
) -> Result<()> {
    tracing::error!(%damage, "found damage: this member stops serving");
    if damage.kind == DamageKind::Log {
        // Damage to the write-ahead log needs no `member/damaged` file: the next start finds it again when it
        // opens the log, and records it then.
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
        ..Marker::default()
    };
    marker.save(config)
}

/// Returns true if the log contains every entry since the cluster was created.
pub fn is_whole(log: &wal::Inspection) -> bool {
    log.purged.is_none() && log.entries > 0
}

/// Returns true if the log on disk [is complete](is_whole). The member must not be running.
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

/// Records in `member/checks` that damage of this kind was just found.
pub fn count_finding(config: &Config, kind: DamageKind) {
    Checks::update(config, |checks, now| {
        checks.findings += 1;
        checks.last_finding = Some((now, kind));
    });
}

/// Repairs `member/identity` and `member/origin` if they differ from [their backup copies](spare).
pub fn restore_files(config: &Config) -> Result<()> {
    if let Some(path) = spare::unreadable(&config.member_dir()) {
        // `member/spare` holds backup copies of files and the peers' URLs. Leave it in place until the member
        // has started: the read error may be transient, and repairing the store needs those URLs.
        tracing::warn!(path = %path.display(), "replacing a damaged file");
        count_finding(config, DamageKind::File);
    }
    for (path, text) in spare::damaged_files(&config.member_dir()) {
        identity::write_durably(&path, text.as_bytes())?;
        tracing::warn!(path = %path.display(), "repaired a damaged file from its copy in member/spare");
        count_finding(config, DamageKind::File);
    }
    Ok(())
}

/// Returns the recorded damage if the store in `member_dir` still has to be replaced.
pub fn unrepaired(member_dir: &Path) -> Option<Damage> {
    Marker::load(member_dir).filter(|marker| !marker.is_replaced).map(|marker| marker.damage)
}

/// Returns true if this member has an on-disk store and knows of peers from which it could fetch a new one.
pub fn can_be_repaired(config: &Config) -> bool {
    config.store.engine != EngineKind::Memory
        && identity::path(config).exists()
        && !spare::peers(config).is_empty()
}

/// Removes the `member/damaged` file after a successful start. If the store was replaced, also counts the
/// repair in `member/checks`.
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

        spare::update(&config.member_dir(), Vec::new(), None).expect("a new file");
        assert_eq!(spare::unreadable(&config.member_dir()), None);
    }
}
