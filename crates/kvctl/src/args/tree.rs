//! The clap definition of all top-level commands.

use clap::{ArgAction, CommandFactory, Parser, Subcommand};
use kvd_base::go::number;

use super::Globals;
use super::auth::{AuthCommand, RoleCommand, UserCommand};
use super::certs::CertsCommand;
use super::cluster::{
    AlarmCommand, AutopilotCommand, BackupCommand, DefragArgs, DowngradeCommand, EndpointArgs,
    FollowCommand, MemberCommand, SnapshotCommand, UpgradeCommand,
};
use super::common::PositionalArgs;
use super::extensions::{
    ApplyArgs, CopyArgs, DiffArgs, DoctorArgs, EditArgs, ExportArgs, FindArgs, HistoryArgs,
    ImportArgs, PlaygroundArgs, ProfileCommand, RevertArgs, TopArgs, TreeArgs,
};
use super::kv::{
    CompactionArgs, DelArgs, ElectArgs, GetArgs, LeaseCommand, LockArgs, PutArgs, TxnArgs, TxnLine,
    WatchArgs, WatchLine,
};
use super::limits::{LIMIT_LONG_HELP, LimitCommand, QUOTA_LONG_HELP, QuotaCommand};
use super::tools::{CheckCommand, MirrorArgs, MirrorCommand};

#[derive(Parser, Debug)]
#[command(
    name = "kvctl",
    about = "Reads and writes keys, and manages kvd and etcd clusters.",
    disable_help_subcommand = true,
    disable_version_flag = true,
    infer_subcommands = true
)]
pub(crate) struct CommandLine {
    #[command(flatten)]
    pub(crate) globals: Globals,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// All commands of etcdctl, `autopilot`, and kvctl's [own commands](super::extensions).
#[derive(Subcommand, Clone, Debug)]
#[command(disable_help_subcommand = true)]
pub(crate) enum Command {
    /// Reads a key, a prefix or a range
    Get(GetArgs),
    /// Sets a key's value
    #[command(long_about = PUT_LONG_HELP)]
    Put(PutArgs),
    /// Deletes a key, a prefix, or a range up to but excluding range_end
    Del(DelArgs),
    /// Checks conditions, then reads and writes keys, in one atomic step
    #[command(long_about = TXN_LONG_HELP)]
    Txn(TxnArgs),
    /// Discards the history before a revision
    #[command(long_about = COMPACTION_LONG_HELP)]
    Compaction(CompactionArgs),
    /// Lists and clears the alarms that block writes
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Shows the health, status or data hash of each member
    Endpoint(EndpointArgs),
    /// Lists, adds, replaces and removes members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Measures the cluster's performance and memory use under a test load
    #[command(subcommand)]
    Check(CheckCommand),
    /// Shows kvctl's version
    Version(PositionalArgs),
    /// Prints a tab completion script for your shell
    #[command(long_about = COMPLETION_LONG_HELP,
              override_usage = "completion [bash|zsh|fish|powershell]")]
    Completion(PositionalArgs),
    /// Lists the flags that every command accepts
    Options(PositionalArgs),
    /// Explains a command and its flags
    #[command(override_usage = "help [command]")]
    Help(PositionalArgs),
    /// Reclaims unused disk space at each endpoint
    Defrag(DefragArgs),
    /// Makes another member the leader
    #[command(override_usage = "move-leader <transferee-member-id|name>")]
    MoveLeader(PositionalArgs),
    /// Prints changes to keys as they happen
    Watch(WatchArgs),
    /// Grants, renews and revokes leases, which make keys expire
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Saves a snapshot of a member's data
    #[command(subcommand, long_about = SNAPSHOT_LONG_HELP)]
    Snapshot(SnapshotCommand),
    /// Copies keys and their changes to another cluster
    MakeMirror(Box<MirrorArgs>),
    /// Waits for a lock and holds it
    #[command(long_about = LOCK_LONG_HELP)]
    Lock(LockArgs),
    /// Campaigns in an election, or shows who leads it
    Elect(ElectArgs),
    /// Turns authentication on or off, and applies users and roles from a file
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manages users, their passwords and their roles
    #[command(subcommand)]
    User(UserCommand),
    /// Manages roles and their permissions
    #[command(subcommand)]
    Role(RoleCommand),
    /// Prepares snapshots for the previous etcd version
    #[command(subcommand)]
    Downgrade(DowngradeCommand),
    /// Shows how autopilot is managing the membership
    #[command(subcommand)]
    Autopilot(AutopilotCommand),
    /// Shows and finalizes an upgrade of kvd
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Shows, uploads and verifies the continuous backup
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Controls a live migration or a standby, and its cutover
    #[command(subcommand, long_about = FOLLOW_LONG_HELP)]
    Follow(FollowCommand),
    /// Keeps an etcd in step with kvd, and goes back to it
    #[command(subcommand, long_about = MIRROR_LONG_HELP)]
    Mirror(MirrorCommand),
    /// Manages storage quotas for key prefixes
    #[command(subcommand, long_about = QUOTA_LONG_HELP)]
    Quota(QuotaCommand),
    /// Manages client rate limits
    #[command(subcommand, long_about = LIMIT_LONG_HELP)]
    Limit(LimitCommand),
    /// Shows every change to a key since the last compaction
    #[command(long_about = HISTORY_LONG_HELP)]
    History(HistoryArgs),
    /// Shows the keys that differ between two revisions
    #[command(long_about = DIFF_LONG_HELP)]
    Diff(DiffArgs),
    /// Reverts keys to their values at an earlier revision
    #[command(long_about = REVERT_LONG_HELP)]
    Revert(RevertArgs),
    /// Searches key names and values for a string
    #[command(long_about = FIND_LONG_HELP)]
    Find(FindArgs),
    /// Copies a key or a folder
    #[command(long_about = COPY_LONG_HELP, override_usage = "cp [options] <from> <to>")]
    Cp(CopyArgs),
    /// Moves a key or a folder
    #[command(long_about = COPY_LONG_HELP, override_usage = "mv [options] <from> <to>")]
    Mv(CopyArgs),
    /// Shows the keys as folders, with counts and sizes
    #[command(long_about = TREE_LONG_HELP)]
    Tree(TreeArgs),
    /// Edits a value in your editor
    #[command(long_about = EDIT_LONG_HELP)]
    Edit(EditArgs),
    /// Makes keys match a directory of files, in one transaction
    #[command(long_about = APPLY_LONG_HELP)]
    Apply(ApplyArgs),
    /// Prints keys and values as JSON lines
    #[command(long_about = EXPORT_LONG_HELP)]
    Export(ExportArgs),
    /// Imports the JSON lines written by `kvctl export`
    #[command(long_about = IMPORT_LONG_HELP)]
    Import(ImportArgs),
    /// Diagnoses cluster problems and suggests fixes
    #[command(long_about = DOCTOR_LONG_HELP)]
    Doctor(DoctorArgs),
    /// Shows live cluster activity by member, prefix, client and user
    #[command(long_about = TOP_LONG_HELP)]
    Top(TopArgs),
    /// Runs a temporary local cluster until you press Ctrl-C
    #[command(long_about = PLAYGROUND_LONG_HELP)]
    Playground(PlaygroundArgs),
    /// Manages saved connection settings
    #[command(subcommand, long_about = PROFILE_LONG_HELP)]
    Profile(ProfileCommand),
    /// Creates and renews TLS certificates
    #[command(subcommand, long_about = CERTS_LONG_HELP)]
    Certs(CertsCommand),
}

impl Command {
    /// Returns true for the commands that etcdctl does not have. kvctl escapes control characters in their
    /// output.
    pub(crate) fn is_kvctl_only(&self) -> bool {
        matches!(
            self,
            Command::Autopilot(_)
                | Command::Auth(AuthCommand::Apply(_))
                | Command::Upgrade(_)
                | Command::Backup(_)
                | Command::Follow(_)
                | Command::Mirror(_)
                | Command::Quota(_)
                | Command::Limit(_)
                | Command::History(_)
                | Command::Diff(_)
                | Command::Revert(_)
                | Command::Tree(_)
                | Command::Edit(_)
                | Command::Find(_)
                | Command::Cp(_)
                | Command::Mv(_)
                | Command::Apply(_)
                | Command::Export(_)
                | Command::Import(_)
                | Command::Doctor(_)
                | Command::Top(_)
                | Command::Certs(_)
                | Command::Playground(_)
                | Command::Profile(_)
        )
    }

    /// Returns true if the command's main request changes the cluster. Commands with several steps, such as
    /// `mv`, are not included: they mark the failures of their writes themselves.
    pub(crate) fn is_single_write(&self) -> bool {
        match self {
            Command::Put(_)
            | Command::Del(_)
            | Command::Compaction(_)
            | Command::MoveLeader(_)
            | Command::Alarm(AlarmCommand::Disarm(_))
            | Command::Auth(AuthCommand::Enable(_) | AuthCommand::Disable(_))
            | Command::Backup(BackupCommand::Now(_))
            | Command::Lease(LeaseCommand::Grant(_) | LeaseCommand::Revoke(_))
            | Command::Upgrade(UpgradeCommand::Finalize(_)) => true,
            Command::Downgrade(it) => !matches!(it, DowngradeCommand::Validate(_)),
            Command::Follow(it) => {
                !matches!(it, FollowCommand::Status(_) | FollowCommand::Check(_))
            }
            Command::Limit(it) => !matches!(it, LimitCommand::List(_)),
            Command::Member(it) => {
                !matches!(it, MemberCommand::List(_) | MemberCommand::Replace(_))
            }
            Command::Quota(it) => !matches!(it, QuotaCommand::List(_)),
            Command::Role(it) => !matches!(it, RoleCommand::Get(_) | RoleCommand::List(_)),
            Command::User(it) => !matches!(it, UserCommand::Get(_) | UserCommand::List(_)),
            _ => false,
        }
    }

    /// Returns true if the command allows `--endpoints` to span several clusters. Such a command contacts
    /// each endpoint separately, or contacts no server at all.
    pub(crate) fn allows_mixed_clusters(&self) -> bool {
        matches!(
            self,
            Command::Endpoint(_)
                | Command::Defrag(_)
                | Command::Doctor(_)
                | Command::Version(_)
                | Command::Completion(_)
                | Command::Options(_)
                | Command::Help(_)
                | Command::Certs(_)
                | Command::Playground(_)
                | Command::Profile(_)
        )
    }
}

const LOCK_LONG_HELP: &str = "Waits for a lock and holds it until kvctl is interrupted or the given \
    command exits.\n\n\
    The command gets the lock's key in ETCD_LOCK_KEY and its fencing token in KVD_FENCING_TOKEN.\n\
    SIGTERM is passed on to the command and its descendants, and the lock is held until they end.\n\
    If the lock is lost, the command gets SIGTERM, then SIGKILL after 10 s, and kvctl fails.";

const SNAPSHOT_LONG_HELP: &str = "Saves a snapshot of a member's data\n\n\
    Restoring a snapshot requires kvutl, which works offline:\n\n\
    $ kvutl snapshot restore FILE --data-dir=DIR\n";

const PUT_LONG_HELP: &str = "Sets a key's value, and creates the key if it does not exist.\n\n\
    Without a value or --ignore-value, kvctl stores its standard input.\n\
    Write -- before a key or value that starts with a dash.\n\n\
    $ kvctl put app/color blue\n\
    $ kvctl put app/config < config.yaml\n\
    $ kvctl put app/offset -- -5\n";

const TXN_LONG_HELP: &str = "Checks conditions, then reads and writes keys, in one atomic step.\n\n\
    Write three blocks to standard input, and end each with an empty line: the conditions,\n\
    the get, put and del commands to run if they all hold, and the commands to run otherwise.\n\n\
    This example changes a key if it is blue, and otherwise prints it:\n\n\
    $ kvctl txn <<END\nval(\"app/color\") = \"blue\"\n\n\
    put app/color green\n\n\
    get app/color\n\nEND\n\n\
    Conditions: ver, create, mod, val or lease (\"key\"), then =, !=, > or <, then a quoted value.";

const COMPACTION_LONG_HELP: &str = "Discards the history before a revision\n\n\
    The revision may be now, or a time such as 10m, 3d or 07:00. These imply --physical.";

const FOLLOW_LONG_HELP: &str = "Controls a live migration or a standby (kvd --follow), and its cutover.\n\n\
    $ kvctl follow status\n$ kvctl follow check\n$ kvctl follow take-over\n";

const MIRROR_LONG_HELP: &str = "Replicates kvd to an etcd cluster with the same revisions, so that you can \
    switch back to etcd. Restore etcd from a snapshot of kvd first. --endpoints specifies kvd, and the \
    argument specifies etcd.\n\n\
    $ kvctl mirror run etcd-1:2379,etcd-2:2379,etcd-3:2379\n\
    $ kvctl mirror go-back etcd-1:2379,etcd-2:2379,etcd-3:2379\n";

const HISTORY_LONG_HELP: &str = "Shows every change to a key since the last compaction, newest first.\n\n\
    $ kvctl history app/color\n$ kvctl history app/config --diff --limit=3\n\
    $ kvctl history --deleted\n";

const DIFF_LONG_HELP: &str = "Shows the keys under a prefix that differ between two revisions.\n\n\
    $ kvctl diff app/ --from=10m\n$ kvctl diff --from=120 --to=140 --keys-only\n";

const REVERT_LONG_HELP: &str = "Reverts the keys under a prefix to their values at an earlier revision.\n\
    Shows the changes and asks for confirmation. Fails if another client changes a key in the meantime.\n\
    Keys with a lease are skipped. Without a prefix, it reads every key, and needs permission to.\n\n\
    $ kvctl revert --undo=42\n\
    $ kvctl revert app/ --to=10m\n\
    $ kvctl revert app/ --to=7d --only-deleted --from-backup=s3://backups/prod\n";

const FIND_LONG_HELP: &str = "Searches key names and values for a string, ignoring case, and shows the \
    first matching line.\n\n\
    $ kvctl find 10.0.0.7\n\
    $ kvctl find color app/ --keys-only\n";

const COPY_LONG_HELP: &str = "A name that ends with / is a folder. Up to 126 keys are handled in a single \
    transaction. Keys keep their leases.\n\n\
    $ kvctl cp app/config app/config.old\n\
    $ kvctl mv app/ apps/blue/\n";

const TREE_LONG_HELP: &str = "Shows the keys as folders, with the number of keys in each.\n\n\
    $ kvctl tree\n$ kvctl tree /registry/ --depth=2\n$ kvctl tree --by=size\n";

const EDIT_LONG_HELP: &str = "Opens a value in $VISUAL, $EDITOR or vi, and saves it unless another client \
    has changed the key. Asks for confirmation if your edit makes JSON or YAML invalid.\n\n\
    $ kvctl edit app/config\n";

const APPLY_LONG_HELP: &str = "Makes keys match a directory, or a file from `kvctl export`. Each file of the \
    directory becomes a key, byte for byte. Hidden files and folders are skipped.\n\
    Shows the changes, asks for confirmation, and writes one revision or nothing.\n\n\
    $ kvctl apply config/ --prefix=shop/ --prune\n\
    $ kvctl apply config/ --prefix=shop/ --prune --dry-run --exit-code\n";

const EXPORT_LONG_HELP: &str = "Prints the keys under a prefix as JSON, one per line, with their leases.\n\n\
    $ kvctl export app/ > app.jsonl\n$ kvctl export --rev=120 | jq .key\n";

const IMPORT_LONG_HELP: &str = "Imports the output of `kvctl export`, `etcdctl get -w json` or `consul kv \
    export`, from a file or standard input, or a directory as `kvctl apply` reads it. \
    Skips keys that already have the same value, and asks \
    before overwriting other keys. An interrupted import can safely be run again.\n\
    It writes key by key, which suits bulk copies. To change settings together, use `kvctl apply`.\n\n\
    $ kvctl import app.jsonl\n$ kvctl import config/ --prefix=shop/\n";

const DOCTOR_LONG_HELP: &str = "Checks members, quorum, names, alarms, space, disks, network, clocks, \
    timers, certificates, versions and load. Prints \
    each problem with a suggested fix. The exit status is 0 if there are no problems.\n\n\
    $ kvctl doctor\n$ kvctl doctor --fix\n$ kvctl doctor --production\n";

const TOP_LONG_HELP: &str = "Shows members, calls, and the busiest prefixes, clients and users. Rates are \
    per second. The rankings require the root role and are not available from etcd. Press q to \
    quit.\n\n\
    $ kvctl top\n\
    $ kvctl top --once -w json | jq .prefixes\n";

const PLAYGROUND_LONG_HELP: &str = "Starts a local cluster on free ports, with its data in a temporary \
    directory. Ctrl-C stops the cluster and deletes the data.\n\n\
    $ kvctl playground --members=5\n\
    $ kvctl playground --tls\n";

const PROFILE_LONG_HELP: &str = "Saves endpoints, certificates and users as a named profile for later commands.\n\
    Flags and variables override the profile, but --profile fails if a variable selects other endpoints.\n\n\
    $ kvctl profile add prod --endpoints=10.0.0.1:2379,10.0.0.2:2379 --cacert=ca.crt\n\
    $ kvctl profile use prod\n$ kvctl --profile=test get app/color\n";

const CERTS_LONG_HELP: &str = "Creates and renews certificates in a directory. The first command also \
    creates a CA.\n\n\
    $ kvctl certs member m0 10.0.0.1 m0.example.com\n\
    $ kvctl certs user root\n\
    $ kvctl certs renew\n";

const COMPLETION_LONG_HELP: &str = "Prints a tab completion script. Load it as follows.\n\n\
    Bash:\n\n  $ source <(kvctl completion bash)\n\n\
    Zsh:\n\n  $ kvctl completion zsh > \"${fpath[1]}/_kvctl\"\n\n\
    fish:\n\n  $ kvctl completion fish | source\n\n\
    PowerShell:\n\n  PS> kvctl completion powershell | Out-String | Invoke-Expression\n";

/// Returns the clap definition of the command line, adjusted to parse as pflag and cobra do.
pub(crate) fn command() -> clap::Command {
    apply_cobra_rules(CommandLine::command())
}

/// Returns the clap definition of a `put`, `get` or `del` line in the input of `kvctl txn`.
pub(super) fn txn_line_command() -> clap::Command {
    apply_cobra_rules(TxnLine::command())
}

/// Returns the clap definition of a `watch` line in the input of `kvctl watch --interactive`.
pub(super) fn watch_line_command() -> clap::Command {
    apply_cobra_rules(WatchLine::command())
}

/// Applies the rules of pflag and cobra: the last of a repeated flag wins, a boolean flag is bare or has
/// `=value`, and a command may be abbreviated to any unique prefix.
fn apply_cobra_rules(command: clap::Command) -> clap::Command {
    command
        .args_override_self(true)
        .infer_subcommands(true)
        .disable_help_subcommand(true)
        .mut_args(|arg| {
            if !matches!(arg.get_action(), ArgAction::SetTrue) {
                return arg;
            }
            let has_default = !arg.get_default_values().is_empty();
            let arg = arg
                .action(ArgAction::Set)
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_name("")
                .value_parser(number::parse_bool);
            if has_default { arg } else { arg.default_value("false") }
        })
        .mut_subcommands(apply_cobra_rules)
}
