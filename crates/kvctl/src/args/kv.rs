//! Arguments of the key, watch and lease commands.

use std::ffi::OsString;

use clap::{Args, Parser, Subcommand};

use super::common::{PositionalArgs, parse_decimal, parse_revision, parse_time_to_live};
use super::extensions::{BackupSourceArgs, KubernetesViewArgs};

#[derive(Args, Clone, Debug)]
#[command(override_usage = "get [options] <key> [range_end]")]
pub(crate) struct GetArgs {
    #[arg(hide = true)]
    pub(crate) keys: Vec<OsString>,
    /// l for a linearizable read, or s for a serializable one, which needs no quorum but may be stale
    #[arg(long, value_name = "string", default_value = "l")]
    pub(crate) consistency: String,
    /// Sort in this direction: ASCEND (the default) or DESCEND
    #[arg(long, value_name = "string", default_value = "", hide_default_value = true)]
    pub(crate) order: String,
    /// Sort by this field: KEY, VALUE, VERSION, CREATE or MODIFY
    #[arg(long, value_name = "string", default_value = "", hide_default_value = true)]
    pub(crate) sort_by: String,
    /// Print at most this many keys
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_decimal,
          allow_hyphen_values = true)]
    pub(crate) limit: i64,
    /// Read every key that starts with the given key
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Read the given key and every key that sorts after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Read at this revision instead of the current one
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
    /// Leave out the values
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Count the keys instead of listing them (requires -w fields)
    #[arg(long)]
    pub(crate) count_only: bool,
    /// Print the values without their keys (with -w simple)
    #[arg(long)]
    pub(crate) print_value_only: bool,
    /// Skip keys that were created before this revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) min_create_rev: i64,
    /// Skip keys that were created after this revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) max_create_rev: i64,
    /// Skip keys that were last changed before this revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) min_mod_rev: i64,
    /// Skip keys that were last changed after this revision
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) max_mod_rev: i64,
    /// Exit with code 7 if no key is found
    #[arg(long)]
    pub(crate) fail_if_missing: bool,
    /// Receive the result in pieces, which suits large ranges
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
#[command(override_usage = "put [options] <key> [value]")]
pub(crate) struct PutArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// delete the key when the lease with this hexadecimal ID ends
    #[arg(long, value_name = "string", default_value = "0", allow_hyphen_values = true)]
    pub(crate) lease: String,
    /// attach the key to a new lease with this time to live: seconds, or a duration such as 10m
    #[arg(long, value_name = "duration", value_parser = parse_time_to_live)]
    pub(crate) ttl: Option<i64>,
    /// also print the key and the value that it had before
    #[arg(long = "prev-kv")]
    pub(crate) prev_kv: bool,
    /// keep the key's value, for example to change only its lease
    #[arg(long)]
    pub(crate) ignore_value: bool,
    /// keep the key attached to its lease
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
    /// delete every key that starts with the given key
    #[arg(long)]
    pub(crate) prefix: bool,
    /// also print the deleted keys and their values
    #[arg(long = "prev-kv")]
    pub(crate) prev_kv: bool,
    /// delete the given key and every key that sorts after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// delete up to range_end without the warning and its two-second delay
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
    /// Prompt for each part of the transaction
    #[arg(short, long)]
    pub(crate) interactive: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "compaction [options] <revision>")]
pub(crate) struct CompactionArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// wait until the old revisions have been deleted from the store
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
    /// Read watch and progress commands from standard input
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Watch every key that starts with the given key
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Begin with the changes of this revision, which may be in the past
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) rev: i64,
    /// first print the current values as PUT events, then every later change
    #[arg(long)]
    pub(crate) initial: bool,
    /// also print the value that the key had before each change
    #[arg(long = "prev-kv")]
    pub(crate) prev_kv: bool,
    /// print one line for each event, with the time and the old and new values
    #[arg(long)]
    pub(crate) diff: bool,
    #[command(flatten)]
    pub(crate) view: KubernetesViewArgs,
    /// ask the server to report its revision regularly while nothing changes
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
    /// Starts a lease with the given time to live, and prints its ID
    #[command(override_usage = "grant <ttl>")]
    Grant(PositionalArgs),
    /// Renews a lease until kvctl is interrupted
    #[command(override_usage = "keep-alive [options] <leaseID>")]
    KeepAlive(LeaseKeepAliveArgs),
    /// Prints the ID of every lease
    #[command(override_usage = "list")]
    List(PositionalArgs),
    /// Ends a lease and deletes its keys
    #[command(override_usage = "revoke <leaseID>")]
    Revoke(PositionalArgs),
    /// Shows how much time a lease has left
    #[command(override_usage = "timetolive <leaseID> [options]")]
    Timetolive(LeaseTimeToLiveArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LeaseKeepAliveArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Renew the lease once, then exit
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LeaseTimeToLiveArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Also list the lease's keys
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
    /// print each leader without becoming a candidate
    #[arg(short, long)]
    pub(crate) listen: bool,
}
