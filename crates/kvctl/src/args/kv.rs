//! Arguments of the key, watch and lease commands. The help texts are copied from etcdctl.

use std::ffi::OsString;

use clap::{Args, Parser, Subcommand};

use super::common::{PositionalArgs, parse_decimal, parse_revision, parse_time_to_live};
use super::extensions::{BackupSourceArgs, KubernetesViewArgs};

#[derive(Args, Clone, Debug)]
#[command(override_usage = "get [options] <key> [range_end]")]
pub(crate) struct GetArgs {
    #[arg(hide = true)]
    pub(crate) keys: Vec<OsString>,
    /// Linearizable(l) or Serializable(s)
    #[arg(long, value_name = "string", default_value = "l")]
    pub(crate) consistency: String,
    /// Order of results; ASCEND or DESCEND (ASCEND by default)
    #[arg(long, value_name = "string", default_value = "", hide_default_value = true)]
    pub(crate) order: String,
    /// Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION
    #[arg(long, value_name = "string", default_value = "", hide_default_value = true)]
    pub(crate) sort_by: String,
    /// Maximum number of results
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_decimal,
          allow_hyphen_values = true)]
    pub(crate) limit: i64,
    /// Get keys with matching prefix
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Get keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Specify the kv revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) rev: i64,
    #[arg(
        long,
        value_name = "string",
        default_value = "",
        hide_default_value = true,
        help = "Read at this time instead of a revision: 10m, 3d, 07:00, or 2026-05-04T12:00:00 in UTC"
    )]
    pub(crate) at: String,
    /// Get only the keys
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Get only the count
    #[arg(long)]
    pub(crate) count_only: bool,
    /// Only write values when using the "simple" output format
    #[arg(long)]
    pub(crate) print_value_only: bool,
    /// Minimum create revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) min_create_rev: i64,
    /// Maximum create revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) max_create_rev: i64,
    /// Minimum modification revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) min_mod_rev: i64,
    /// Maximum modification revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) max_mod_rev: i64,
    /// Exit with code 7 if no key is found
    #[arg(long)]
    pub(crate) fail_if_missing: bool,
    /// Use the RangeStream RPC
    #[arg(long)]
    pub(crate) stream: bool,
    #[command(flatten)]
    pub(crate) backup: BackupSourceArgs,
    /// Show Kubernetes objects as YAML
    #[arg(long)]
    pub(crate) pretty: bool,
    #[command(flatten)]
    pub(crate) view: KubernetesViewArgs,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "put [options] <key> <value> (<value> can also be given from stdin)")]
pub(crate) struct PutArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// lease ID (in hexadecimal) to attach to the key
    #[arg(long, value_name = "string", default_value = "0", allow_hyphen_values = true)]
    pub(crate) lease: String,
    /// attach the key to a new lease with this time to live: seconds, or a duration such as 10m
    #[arg(long, value_name = "duration", value_parser = parse_time_to_live)]
    pub(crate) ttl: Option<i64>,
    /// return the previous key-value pair before modification
    #[arg(long = "prev-kv")]
    pub(crate) prev_kv: bool,
    /// updates the key using its current value
    #[arg(long)]
    pub(crate) ignore_value: bool,
    /// updates the key using its current lease
    #[arg(long)]
    pub(crate) ignore_lease: bool,
    /// write only if the key does not exist; otherwise exit with code 8
    #[arg(long)]
    pub(crate) if_absent: bool,
    /// write only if the key has this mod revision; otherwise exit with code 8
    #[arg(long, value_name = "int", value_parser = parse_mod_revision, allow_hyphen_values = true)]
    pub(crate) if_mod_rev: Option<i64>,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "del [options] <key> [range_end]")]
pub(crate) struct DelArgs {
    #[arg(hide = true)]
    pub(crate) keys: Vec<OsString>,
    /// delete keys with matching prefix
    #[arg(long)]
    pub(crate) prefix: bool,
    /// return deleted key-value pairs
    #[arg(long = "prev-kv")]
    pub(crate) prev_kv: bool,
    /// delete keys that are greater than or equal to the given key using byte compare
    #[arg(long)]
    pub(crate) from_key: bool,
    /// delete range of keys
    #[arg(long)]
    pub(crate) range: bool,
    /// delete only if the key has this mod revision; otherwise exit with code 8
    #[arg(long, value_name = "int", value_parser = parse_mod_revision, allow_hyphen_values = true)]
    pub(crate) if_mod_rev: Option<i64>,
}

fn parse_mod_revision(text: &str) -> Result<i64, String> {
    parse_revision(text).map_err(|_| {
        "expected the mod_revision that `kvctl get KEY -w json` prints, or 0 for a missing key"
            .to_owned()
    })
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "txn [options]")]
pub(crate) struct TxnArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Input transaction in interactive mode
    #[arg(short, long)]
    pub(crate) interactive: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "compaction [options] <revision>")]
pub(crate) struct CompactionArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// 'true' to wait for compaction to physically remove all old revisions
    #[arg(long)]
    pub(crate) physical: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 \
                            arg2 ...]")]
pub(crate) struct WatchArgs {
    #[arg(hide = true)]
    pub(crate) keys: Vec<OsString>,
    #[arg(hide = true, last = true)]
    pub(crate) command: Vec<OsString>,
    /// Interactive mode
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Watch on a prefix if prefix is set
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Revision to start watching
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) rev: i64,
    /// first print the current values as PUT events, then every later change
    #[arg(long)]
    pub(crate) initial: bool,
    /// get the previous key-value pair before the event happens
    #[arg(long = "prev-kv")]
    pub(crate) prev_kv: bool,
    /// print one line for each event, with the time and the old and new values
    #[arg(long)]
    pub(crate) diff: bool,
    #[command(flatten)]
    pub(crate) view: KubernetesViewArgs,
    /// get periodic watch progress notification from server
    #[arg(long)]
    pub(crate) progress_notify: bool,
    /// True if the command line contains `--`.
    #[arg(skip)]
    pub(crate) is_separated: bool,
    /// The value of `ETCDCTL_WATCH_KEY`, which replaces the key argument.
    #[arg(skip)]
    pub(crate) env_key: Option<OsString>,
    /// The value of `ETCDCTL_WATCH_RANGE_END`.
    #[arg(skip)]
    pub(crate) env_range_end: Option<OsString>,
}

/// One `put`, `get` or `del` line that `kvctl txn` reads from standard input.
#[derive(Parser, Debug)]
#[command(no_binary_name = true, disable_help_subcommand = true, infer_subcommands = true)]
pub(crate) struct TxnLine {
    #[command(subcommand)]
    pub(crate) op: TxnLineOp,
}

#[derive(Subcommand, Debug)]
pub(crate) enum TxnLineOp {
    Put(PutArgs),
    Get(Box<GetArgs>),
    Del(DelArgs),
}

/// One `watch` line that `kvctl watch --interactive` reads from standard input.
#[derive(Parser, Debug)]
#[command(no_binary_name = true)]
pub(crate) struct WatchLine {
    #[command(flatten)]
    pub(crate) watch: WatchArgs,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum LeaseCommand {
    /// Creates leases
    #[command(override_usage = "grant <ttl>")]
    Grant(PositionalArgs),
    /// Keeps leases alive (renew)
    #[command(override_usage = "keep-alive [options] <leaseID>")]
    KeepAlive(LeaseKeepAliveArgs),
    /// List all active leases
    #[command(override_usage = "list")]
    List(PositionalArgs),
    /// Revokes leases
    #[command(override_usage = "revoke <leaseID>")]
    Revoke(PositionalArgs),
    /// Get lease information
    #[command(override_usage = "timetolive <leaseID> [options]")]
    Timetolive(LeaseTimeToLiveArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LeaseKeepAliveArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Resets the keep-alive time to its original value and exits immediately
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LeaseTimeToLiveArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Get keys attached to this lease
    #[arg(long)]
    pub(crate) keys: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "lock <lockname> [exec-command arg1 arg2 ...]")]
pub(crate) struct LockArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Time after which the lock is lost if it cannot be renewed: seconds, or a duration such as 10s or 2m
    #[arg(long, value_name = "duration", default_value = "10", value_parser = parse_lock_ttl,
          allow_hyphen_values = true)]
    pub(crate) ttl: i64,
    /// Do not wait if the lock is held: exit with code 75 instead
    #[arg(long)]
    pub(crate) no_wait: bool,
}

/// Parses a duration, or a plain number of seconds as etcdctl does.
fn parse_lock_ttl(text: &str) -> Result<i64, String> {
    parse_decimal(text).or_else(|_| parse_time_to_live(text))
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "elect <election-name> [proposal]")]
pub(crate) struct ElectArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// observation mode
    #[arg(short, long)]
    pub(crate) listen: bool,
}
