//! The command line. Every flag is defined once, for parsing, the environment, help and completion.
//!
//! As in a shell, a *word* is one command-line argument. cobra and pflag are the Go libraries that parse
//! etcdctl's command line, whose behaviour kvctl reproduces.
//!
//! - `globals`: the flags of every command
//! - `tree`: the commands; `kv`, `cluster`, `auth`, `tools`, `extensions`, `limits`, `certs` and `common`:
//!   their arguments
//! - `parse`: turns words into a command, with cobra's messages; `matches`: runs clap for it
//! - `environment`: flags from `KVCTL_*` and `ETCDCTL_*`; `profile`: flags from and for a profile
//! - `surplus`: refuses words that a command would ignore, and warns of such flags
//! - `single_dash`: finds long flags that lack a dash
//! - `help`: usage texts; `equivalents`: hints for other tools' commands; `suggest`: shell completion

mod auth;
mod certs;
mod cluster;
mod common;
mod environment;
mod equivalents;
mod extensions;
mod globals;
pub(crate) mod help;
mod kv;
mod limits;
mod matches;
mod parse;
mod profile;
mod single_dash;
mod suggest;
mod surplus;
mod tools;
mod tree;

pub(crate) use auth::{
    AuthApplyArgs, AuthCommand, GrantPermissionArgs, RevokePermissionArgs, RoleCommand,
    UserAddArgs, UserCommand, UserGetArgs, UserPasswdArgs,
};
pub(crate) use certs::{CertsArgs, CertsCommand, MEMBER_COMMON_NAME};
pub(crate) use cluster::{
    AlarmCommand, AutopilotCommand, BackupCommand, DefragArgs, DowngradeCommand, EndpointArgs,
    EndpointCommand, FollowCommand, HashKvArgs, MemberAddArgs, MemberCommand, MemberListArgs,
    MemberReplaceArgs, MemberUpdateArgs, SnapshotCommand, TakeOverArgs, UpgradeCommand,
};
pub(crate) use common::{parse_revision, parse_time_to_live};
pub(crate) use environment::{Environment, is_called_as_etcdctl, variable_for_flag};
pub(crate) use extensions::{
    ApplyArgs, BackupSourceArgs, CopyArgs, DiffArgs, DoctorArgs, EditArgs, ExportArgs, FindArgs,
    HistoryArgs, ImportArgs, ImportEncoding, KubernetesViewArgs, PlaygroundArgs, ProfileCommand,
    RevertArgs, TopArgs, TreeArgs,
};
pub(crate) use globals::{Globals, SrvDiscovery, TlsFiles};
pub(crate) use kv::{
    CompactionArgs, DelArgs, ElectArgs, GetArgs, LeaseCommand, LockArgs, PutArgs, TxnArgs,
    TxnLineOp, WatchArgs,
};
pub(crate) use limits::{LimitCommand, LimitTargetArgs, QuotaCommand};
pub(crate) use parse::{ParsedCommandLine, parse, parse_txn_line, parse_watch_line};
pub(crate) use suggest::{CompletionLookups, command_with_completers};
pub(crate) use tools::{
    CheckCommand, DatascaleArgs, GoBackArgs, MirrorArgs, MirrorCommand, PerfArgs,
};
pub(crate) use tree::{Command, command};

#[cfg(test)]
mod tests;
