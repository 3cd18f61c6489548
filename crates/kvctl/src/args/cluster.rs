//! Arguments of the cluster maintenance commands. Most help texts are copied from etcdctl.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};

use super::common::{PositionalArgs, parse_revision};
use crate::go_text::duration;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum AlarmCommand {
    /// Lists all alarms
    List(PositionalArgs),
    /// Disarms all alarms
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
    /// use all endpoints from the cluster member list
    #[arg(long, global = true, action = ArgAction::SetTrue)]
    pub(crate) cluster: bool,
    #[command(subcommand)]
    pub(crate) command: Option<EndpointCommand>,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum EndpointCommand {
    /// Checks the healthiness of endpoints specified in `--endpoints` flag
    Health(PositionalArgs),
    /// Prints out the status of endpoints specified in `--endpoints` flag
    #[command(long_about = "When --write-out is set to simple, this command prints out \
        comma-separated status lists for each endpoint.\n\
        The items in the lists are endpoint, ID, version, storage version, db size, in use, \
        percentage not in use, quota, is leader, is learner, raft term, raft index, raft applied \
        index, errors, downgrade target version, downgrade enabled.\n")]
    Status(PositionalArgs),
    /// Prints the KV history hash for each endpoint in --endpoints
    Hashkv(HashKvArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct HashKvArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// maximum revision to hash (default: latest revision)
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) rev: i64,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MemberCommand {
    /// Adds a member into the cluster
    Add(MemberAddArgs),
    /// Lists all members in the cluster
    #[command(long_about = "When --write-out is set to simple, this command prints out \
        comma-separated member lists for each endpoint.\n\
        The items in the lists are ID, Status, Name, Peer Addrs, Client Addrs, Is Learner.\n")]
    List(MemberListArgs),
    /// Promotes a non-voting member in the cluster
    #[command(
        override_usage = "promote <memberID|name>",
        long_about = "Promotes a non-voting learner member to a voting one in the cluster.\n"
    )]
    Promote(PositionalArgs),
    /// Removes a member from the cluster
    #[command(override_usage = "remove <memberID|name>")]
    Remove(PositionalArgs),
    /// Removes and re-adds a member whose data is lost or damaged, and prints the flags to start it with
    Replace(MemberReplaceArgs),
    /// Updates a member in the cluster
    Update(MemberUpdateArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemberListArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Linearizable(l) or Serializable(s)
    #[arg(long, value_name = "string", default_value = "l")]
    pub(crate) consistency: String,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "add <memberName> [options]")]
pub(crate) struct MemberAddArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    #[arg(
        long,
        value_name = "string",
        default_value = "",
        help = "comma separated peer URLs for the new member."
    )]
    pub(crate) peer_urls: String,
    /// indicates if the new member is raft learner
    #[arg(long)]
    pub(crate) learner: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "update <memberID|name> [options]")]
pub(crate) struct MemberUpdateArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    #[arg(
        long,
        value_name = "string",
        default_value = "",
        help = "comma separated peer URLs for the updated member."
    )]
    pub(crate) peer_urls: String,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "replace <memberID|name> [options]")]
pub(crate) struct MemberReplaceArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// comma separated peer URLs for the new member (default: the old member's URLs)
    #[arg(long, value_name = "string")]
    pub(crate) peer_urls: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DefragArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// use all endpoints from the cluster member list
    #[arg(long)]
    pub(crate) cluster: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum SnapshotCommand {
    /// Saves a snapshot of one member to the given file
    #[command(override_usage = "save <filename>")]
    Save(PositionalArgs),
    /// Gets backend snapshot status of a given file
    #[command(override_usage = "status <filename>")]
    Status(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum DowngradeCommand {
    /// Validate downgrade capability before starting downgrade
    #[command(override_usage = "validate <TARGET_VERSION>")]
    Validate(PositionalArgs),
    /// Start a downgrade action to cluster
    #[command(override_usage = "enable <TARGET_VERSION>")]
    Enable(PositionalArgs),
    /// Cancel the ongoing downgrade action to cluster
    Cancel(PositionalArgs),
}
