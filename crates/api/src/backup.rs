//! The status of the continuous backup, as `/v1/backup` and `kvctl backup status` show it.
//!
//! Times are seconds since 1970. Older members omit some fields, so every field has a default.

use serde::{Deserialize, Serialize};

/// The state of the continuous backup, as one member knows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupReport {
    /// False if the member was started without `--backup-to`. The report then contains no other field.
    pub enabled: bool,
    /// The URL of the destination.
    pub to: String,
    /// The name under which this cluster's series of backups is stored in the destination. `None` before the
    /// first upload.
    pub history: Option<String>,
    /// The `--branch` value that selects this cluster's uploads for a restore. It is set only if the history
    /// has forked, because of a clone or a rollback.
    pub branch: Option<String>,
    /// The ID of the encryption key. `None` if the backup is not encrypted.
    pub key: Option<String>,
    /// True while backups are postponed, because this cluster is still copying the data of the cluster that
    /// it migrates from (`--follow`).
    pub waits_for_take_over: bool,
    /// The age of the oldest change that may not be in the backup yet, or 0 if the backup is up to date.
    pub age_seconds: i64,
    /// True if a check of the uploaded files has found the backup restorable. Members that run an older
    /// release omit this field.
    pub is_checked: Option<bool>,
    /// True if a restore would contain every change that this member has applied.
    pub is_complete: bool,
    /// The last upload by any member.
    pub newest: Option<LastUpload>,
    /// The last full backup. `None` before the first one, and after a failed verification until a new one is
    /// uploaded.
    #[serde(rename = "full_copy")]
    pub full_backup: Option<FullBackup>,
    /// The earliest time, in seconds since 1970, from which the backup can restore every later revision.
    pub restorable_since: Option<i64>,
    /// The revisions that can be restored, oldest first.
    pub ranges: Vec<RevisionSpan>,
    /// The revisions between the restorable `ranges`, which cannot be restored.
    pub gaps: Vec<RevisionSpan>,
    /// The reason why the last upload cannot be restored, if it cannot.
    pub problem: Option<String>,
    /// The last time that any member replayed the backup and compared it with its own data, and the result.
    #[serde(rename = "proof")]
    pub verification: Option<Verification>,
    /// The latest failed upload or verification.
    pub failure: Option<FailedAction>,
    /// The other histories in the destination, oldest first. The list may be an hour old.
    pub other_histories: Vec<OtherHistory>,
}

/// A history that another cluster, or an earlier one, has written to the same destination.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherHistory {
    /// The name of the history.
    pub name: String,
    /// Its `--backup-owner` labels.
    pub owners: Vec<String>,
    /// Its first and last restorable revision. `None` without a complete full backup.
    pub range: Option<RevisionSpan>,
}

/// The most recent upload, which is a delta or a full backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LastUpload {
    /// The time of the upload, in seconds since 1970.
    pub time: i64,
    /// The newest revision that the upload contains.
    pub revision: i64,
    /// The ID of the member that uploaded it, in hexadecimal.
    pub member: String,
}

/// An upload of the whole store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FullBackup {
    /// When the upload finished.
    pub time: i64,
    /// The newest revision that the upload contains.
    pub revision: i64,
    /// The size of the full backup in the backup storage.
    pub bytes: u64,
}

/// A run of consecutive revisions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RevisionSpan {
    /// The first revision, inclusive.
    pub first_revision: i64,
    /// The last revision, inclusive.
    pub last_revision: i64,
    /// The time at which the span starts.
    pub from: i64,
    /// The time at which the span ends.
    pub until: i64,
}

/// The result of replaying the backup and comparing it with a member's data.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// When the verification finished, in seconds since 1970.
    pub time: i64,
    /// The revision that was compared.
    pub revision: i64,
    /// True if the backup matched the member's data.
    pub ok: bool,
    /// The reason why the verification failed, or `None` if it succeeded.
    pub error: Option<String>,
}

/// An upload or verification that failed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedAction {
    /// The action that failed, such as `upload changes`.
    pub action: String,
    /// The error message.
    pub error: String,
    /// When the action failed, in seconds since 1970.
    pub time: i64,
    /// The name of the member on which the action failed. Members that run an older release omit this field,
    /// and report only their own failures.
    pub member_name: Option<String>,
}
