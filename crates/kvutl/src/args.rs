//! The command line. Flags have the names and defaults of etcdutl.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Parser, Subcommand, ValueEnum};

const DEFAULT_URL: &str = "http://localhost:2380";

/// An offline administration tool for kvd data directories, snapshots and backups.
#[derive(Debug, Parser)]
#[command(
    name = "kvutl",
    infer_subcommands = true,
    disable_version_flag = true,
    // If a flag is repeated, the last one counts, as in etcdutl.
    args_override_self = true
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Print results in this format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Simple)]
    pub(crate) write_out: Format,
    /// Time to wait for the data directory lock; 0 waits indefinitely
    #[arg(long, global = true, default_value = "10s", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Fields,
    Json,
    Protobuf,
    Simple,
    Table,
}

/// A shell with completion scripts.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Elvish,
    Fish,
    Powershell,
    Zsh,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Manages snapshot files
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Point-in-time recovery: restores a continuous backup (kvd --backup-to) to a data directory or a file
    Restore(FromBackup),
    /// Lists and deletes the histories of a continuous backup
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Creates a kvd data directory from a stopped etcd member's data, including its latest writes
    Migrate(Migrate),
    /// Hashes the keys and their history in a snapshot file or a data directory
    Hashkv {
        /// The file, or the data directory of a stopped member
        filename: PathBuf,
        /// Hash the history up to this revision instead of the newest one
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
    /// Reclaims unused disk space in a stopped member's store
    Defrag {
        /// The data directory of a stopped member
        #[arg(long)]
        data_dir: PathBuf,
    },
    /// Checks a stopped member's data directory for damage
    Check(Directories),
    /// Shows a stopped member's on-disk records
    #[command(subcommand)]
    Dump(DumpCommand),
    /// Generates a completion script
    Completion { shell: Shell },
    /// Shows kvutl's version
    Version,
}

impl Command {
    /// Returns the member whose data directory the command creates, if it creates one.
    pub(crate) fn new_member(&mut self) -> Option<&mut NewMember> {
        match self {
            Command::Snapshot(SnapshotCommand::Restore(Restore { member, .. }))
            | Command::Restore(FromBackup { member, to_file: None, .. })
            | Command::Migrate(Migrate { member, .. }) => Some(member),
            _ => None,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Directories {
    /// The data directory of a stopped member
    pub(crate) data_dir: PathBuf,
    /// Path to the WAL directory, if it is not in the data directory
    #[arg(long)]
    pub(crate) wal_dir: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DumpCommand {
    /// Shows each record of the write-ahead log, with its file and offset
    Wal(Directories),
    /// Shows each record in the store in revision order, followed by the metadata tables
    Store {
        /// The data directory of a stopped member
        data_dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Shows a snapshot file's hash, revision, key count, size and version
    Status { filename: Vec<PathBuf> },
    /// Restores a snapshot of etcd or kvd to a kvd data directory
    Restore(Restore),
    /// Saves a snapshot from a stopped member's data directory (kvctl saves one from a running
    /// member)
    Save(Save),
}

#[derive(Debug, Args)]
pub(crate) struct Save {
    /// The file to write
    pub(crate) filename: PathBuf,
    /// The data directory of a stopped member
    #[arg(long)]
    pub(crate) data_dir: PathBuf,
    /// Path to the WAL directory, if it is not in the data directory
    #[arg(long)]
    pub(crate) wal_dir: Option<PathBuf>,
    /// Skip and list damaged records; earlier revisions of the affected keys are skipped too
    #[arg(long)]
    pub(crate) skip_damaged: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Lists the histories in a destination, one for each cluster
    List {
        /// The destination, as in kvd --backup-to
        url: String,
    },
    /// Deletes a history with all its objects
    Delete {
        /// The destination, as in kvd --backup-to
        url: String,
        /// The history to delete
        #[arg(long, value_name = "NAME")]
        history: String,
        /// Delete the history even if it received an upload in the last 24 hours
        #[arg(long)]
        force: bool,
    },
}

/// A continuous backup, and the point to restore.
#[derive(Debug, Args)]
pub(crate) struct FromBackup {
    /// The destination, as in kvd --backup-to: s3://BUCKET/PATH, gs://…, az://… or file:///FOLDER
    pub(crate) url: String,
    /// Restore the state at this time: 10m ago, 07:00 in local time, or 2026-12-24 11:59 in UTC
    #[arg(long, value_name = "TIME", conflicts_with = "revision")]
    pub(crate) at: Option<String>,
    /// Restore the state at this revision (default: the newest state)
    #[arg(long, value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) revision: Option<i64>,
    /// Ignore uploads after this index (printed by the first restore), so that all members get the same
    /// leases and users
    #[arg(long, value_name = "INDEX", requires = "revision")]
    pub(crate) log_index: Option<u64>,
    /// The history to restore, if the backup has several
    #[arg(long, value_name = "NAME")]
    pub(crate) history: Option<String>,
    /// The branch to restore, if two clusters have written to the same history
    #[arg(long, value_name = "ID")]
    pub(crate) branch: Option<String>,
    /// File that contains the backup's encryption keys; may be repeated
    #[arg(long, value_name = "FILE")]
    pub(crate) backup_key_file: Vec<PathBuf>,
    /// Accept unencrypted objects even though a key is given
    #[arg(long)]
    pub(crate) allow_unencrypted: bool,
    /// Instead of a data directory, write a snapshot file that kvutl or etcdutl can restore
    #[arg(long, value_name = "FILE", conflicts_with = "config_file")]
    pub(crate) to_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) member: NewMember,
    #[command(flatten)]
    pub(crate) bump: Bump,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    pub(crate) filename: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) member: NewMember,
    /// Skip the snapshot's integrity check (required if the file was copied from an etcd data directory)
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(value_name = "BOOL", value_parser = boolean)]
    pub(crate) skip_hash_check: bool,
    /// No effect; accepted for compatibility with etcdutl
    #[arg(long, default_value_t = 0)]
    pub(crate) initial_memory_map_size: u64,
    #[command(flatten)]
    pub(crate) bump: Bump,
}

/// Flags that let watchers of the old cluster notice the restore.
#[derive(Debug, Args)]
pub(crate) struct Bump {
    /// Add this number to the restored revision
    #[arg(long, default_value_t = 0)]
    pub(crate) bump_revision: u64,
    /// Treat the history before the bumped revision as compacted. This flag and --bump-revision require each
    /// other
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(value_name = "BOOL", value_parser = boolean)]
    pub(crate) mark_compacted: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// The data directory of a stopped etcd member, version 3.4 to 3.7. It is not modified
    #[arg(long, value_name = "ETCD_DATA_DIR")]
    pub(crate) from: PathBuf,
    /// The etcd member's WAL directory. Required if etcd ran with --wal-dir
    #[arg(long, value_name = "ETCD_WAL_DIR")]
    pub(crate) from_wal_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) member: NewMember,
}

/// The member that will use the new data directory.
#[derive(Clone, Debug, Args)]
pub(crate) struct NewMember {
    /// The member's config file, which supplies its name, peer URLs, directories and storage engine.
    /// Requires --initial-cluster and --initial-cluster-token
    #[arg(long, value_name = "FILE", requires_all = ["initial_cluster", "initial_cluster_token"])]
    #[arg(conflicts_with_all = ["data_dir", "wal_dir", "name", "storage_engine"])]
    #[arg(conflicts_with = "initial_advertise_peer_urls")]
    pub(crate) config_file: Option<PathBuf>,
    /// True if the config file sets `force-new-cluster`.
    #[arg(skip)]
    pub(crate) is_forced: bool,
    /// The data directory to create
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Path to the WAL directory (default: inside --data-dir)
    #[arg(long)]
    pub(crate) wal_dir: Option<PathBuf>,
    /// All members of the new cluster, as NAME=PEER_URL, separated by commas
    #[arg(long, default_value_t = format!("default={DEFAULT_URL}"))]
    pub(crate) initial_cluster: String,
    /// Token from which the cluster and member IDs are derived. To replace a cluster, use TOKEN#SUFFIX with
    /// a suffix that is new for each attempt and the same on all members
    #[arg(long, default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// The URLs at which its peers reach this member
    #[arg(long, default_value = DEFAULT_URL)]
    pub(crate) initial_advertise_peer_urls: String,
    /// This member's name in --initial-cluster
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// Storage engine: redb or sled. It cannot be changed later
    #[arg(long, default_value = "redb")]
    pub(crate) storage_engine: kvd_mvcc::EngineKind,
}

/// Parses the value of a boolean flag as Go does.
fn boolean(text: &str) -> Result<bool, String> {
    kvd_base::go::parse_bool(text.as_bytes())
        .ok_or_else(|| format!("strconv.ParseBool: parsing {text:?}: invalid syntax"))
}
