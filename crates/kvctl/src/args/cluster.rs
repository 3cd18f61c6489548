//! Arguments of the cluster maintenance commands.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};

use super::common::{PositionalArgs, parse_revision};
use crate::go_text::duration;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum AlarmCommand {
    /// Prints the active alarms and the members that raised them
    List(PositionalArgs),
    /// Clears the active alarms
    Disarm(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum AutopilotCommand {
    /// Prints the state of each member, and autopilot's next action with its reason
    Status(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum UpgradeCommand {
    /// Prints whether the last kvd upgrade can be rolled back, and for how long
    Status(PositionalArgs),
    /// Finalizes the upgrade, after which you cannot roll back to a release with a lower protocol level
    Finalize(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum BackupCommand {
    /// Prints the health of the continuous backup and the range that can be restored
    Status(PositionalArgs),
    /// Uploads a full backup, and waits until it can be restored
    Now(PositionalArgs),
    /// Reads the whole backup, compares it with the member's data, and waits for the result
    Verify(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum FollowCommand {
    /// Prints the progress of replication from the source cluster, and whether a cutover is possible
    Status(PositionalArgs),
    /// Checks every precondition of the cutover without changing anything
    #[command(override_usage = "check [options]")]
    Check(QuietPeriodArgs),
    /// Performs the cutover: fences the source cluster and moves writes to this cluster
    #[command(override_usage = "take-over [options]")]
    TakeOver(TakeOverArgs),
    /// Rolls back the cutover, provided that no data has changed on this cluster since
    GiveBack(PositionalArgs),
    /// Ends the migration: this cluster no longer keeps the source cluster fenced
    Finish(PositionalArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct QuietPeriodArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Wait until no client has used the source cluster directly for this long
    #[arg(long, value_name = "duration", default_value = "30s", value_parser = duration::parse)]
    pub(crate) quiet_for: Duration,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct TakeOverArgs {
    #[command(flatten)]
    pub(crate) quiet: QuietPeriodArgs,
    /// Skip the data comparison and the check for clients that use the source cluster directly
    #[arg(long)]
    pub(crate) force: bool,
    /// Take over with the data copied so far, because the source cluster is permanently lost
    #[arg(long)]
    pub(crate) old_cluster_lost: bool,
}

/// The `endpoint` commands and the flag that they share.
#[derive(Args, Clone, Debug)]
pub(crate) struct EndpointArgs {
    /// contact every member of the cluster, instead of only --endpoints
    #[arg(long, global = true, action = ArgAction::SetTrue)]
    pub(crate) cluster: bool,
    #[command(subcommand)]
    pub(crate) command: Option<EndpointCommand>,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum EndpointCommand {
    /// Tests whether each endpoint can serve requests
    Health(PositionalArgs),
    /// Shows each endpoint's version, store size and Raft state
    #[command(long_about = "Shows each endpoint's version, store size and Raft state.\n\n\
        By default, each line has these columns, which --write-out=table labels:\n\
        endpoint, ID, version, storage version, db size, in use, percentage not in use, quota,\n\
        is leader, is learner, raft term, raft index, raft applied index, errors,\n\
        downgrade target version, downgrade enabled.\n")]
    Status(PositionalArgs),
    /// Hashes each endpoint's keys and their history, so that you can compare members
    Hashkv(HashKvArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct HashKvArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// hash the history up to this revision instead of the current one
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) rev: i64,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MemberCommand {
    /// Registers a new member, and prints the settings to start it with
    Add(MemberAddArgs),
    /// Shows the members with their IDs and URLs
    #[command(long_about = "Shows the members with their IDs and URLs.\n\n\
        By default, each line has these columns, which --write-out=table labels:\n\
        ID, status, name, peer URLs, client URLs, and whether the member is a learner.\n")]
    List(MemberListArgs),
    /// Makes a learner a voter
    #[command(
        override_usage = "promote <memberID|name>",
        long_about = "Makes a learner a voter. The learner must have caught up with the leader.\n"
    )]
    Promote(PositionalArgs),
    /// Takes a member out of the cluster permanently
    #[command(override_usage = "remove <memberID|name>")]
    Remove(PositionalArgs),
    /// Removes and re-adds a member whose data is lost or damaged, and prints the flags to start it with
    Replace(MemberReplaceArgs),
    /// Changes a member's peer URLs
    Update(MemberUpdateArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemberListArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// l for a linearizable read, or s for a serializable one, which needs no quorum but may be stale
    #[arg(long, value_name = "string", default_value = "l")]
    pub(crate) consistency: String,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "add <memberName> [options]")]
pub(crate) struct MemberAddArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// URLs at which its peers reach the new member, separated by commas
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) peer_urls: String,
    /// add the member as a learner, which receives the data but does not vote
    #[arg(long)]
    pub(crate) learner: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "update <memberID|name> [options]")]
pub(crate) struct MemberUpdateArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// the member's new peer URLs, separated by commas
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) peer_urls: String,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "replace <memberID|name> [options]")]
pub(crate) struct MemberReplaceArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// the replacement's peer URLs, separated by commas (default: the old member's URLs)
    #[arg(long, value_name = "string")]
    pub(crate) peer_urls: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DefragArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// contact every member of the cluster, instead of only --endpoints
    #[arg(long)]
    pub(crate) cluster: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum SnapshotCommand {
    /// Saves a snapshot of one member to the given file
    #[command(override_usage = "save <filename>")]
    Save(PositionalArgs),
    /// Shows a snapshot file's hash, revision, key count and size
    #[command(override_usage = "status <filename>")]
    Status(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum DowngradeCommand {
    /// Checks whether the cluster can be downgraded to this etcd version
    #[command(override_usage = "validate <TARGET_VERSION>")]
    Validate(PositionalArgs),
    /// Begins a downgrade to this etcd version
    #[command(override_usage = "enable <TARGET_VERSION>")]
    Enable(PositionalArgs),
    /// Abandons the current downgrade
    Cancel(PositionalArgs),
}
