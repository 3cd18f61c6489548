//! Rejects surplus arguments, such as `world` in `put greeting hello world`.
//!
//! Commands that are not listed here check their own argument count, with etcdctl's messages.
//!
//! Differs from etcd: etcdctl ignores surplus arguments, so that example would store only `hello`.

pub(super) mod flags;

use std::ffi::OsString;

use kvd_base::go::quote::quote;

use super::cluster::{
    AutopilotCommand, BackupCommand, DowngradeCommand, EndpointCommand, FollowCommand,
    MemberCommand, UpgradeCommand,
};
use super::kv::{DelArgs, GetArgs, LeaseCommand, PutArgs, TxnLineOp, WatchArgs};
use super::tools::CheckCommand;
use super::{Command, LimitCommand, QuotaCommand, RevertArgs, RoleCommand};
use crate::failure::{Failure, Outcome};

const SPECIFY_CLIENT_ADVICE: &str = "specify the client with --user or --address";
const ENDPOINTS_ADVICE: &str = "specify servers with --endpoints";
const NO_ARGS_ADVICE: &str = "this command takes no arguments";
const KEY_RANGE_ADVICE: &str = "expected only a key and a range end; quote a key with spaces";
const QUOTE_VALUE_ADVICE: &str = "quote a value with spaces";

/// Fails if `command` has more arguments than it uses.
pub(super) fn refuse_extra_args(command: &Command) -> Outcome {
    match command {
        Command::Get(args) => check_get_args(args),
        Command::Put(args) => check_put_args(args),
        Command::Watch(args) => check_watch_args(args),
        Command::Endpoint(args) => match &args.command {
            Some(EndpointCommand::Health(args) | EndpointCommand::Status(args)) => {
                check_arg_count(0, &args.words, ENDPOINTS_ADVICE)
            }
            Some(EndpointCommand::Hashkv(args)) => {
                check_arg_count(0, &args.words, ENDPOINTS_ADVICE)
            }
            None => Ok(()),
        },
        Command::Defrag(args) => check_arg_count(0, &args.words, ENDPOINTS_ADVICE),
        Command::Member(MemberCommand::List(args)) => {
            check_arg_count(0, &args.words, NO_ARGS_ADVICE)
        }
        Command::Lease(LeaseCommand::List(args))
        | Command::Downgrade(DowngradeCommand::Cancel(args))
        | Command::Upgrade(UpgradeCommand::Status(args) | UpgradeCommand::Finalize(args))
        | Command::Autopilot(AutopilotCommand::Status(args))
        | Command::Backup(
            BackupCommand::Status(args) | BackupCommand::Now(args) | BackupCommand::Verify(args),
        )
        | Command::Follow(
            FollowCommand::Status(args)
            | FollowCommand::GiveBack(args)
            | FollowCommand::Finish(args),
        )
        | Command::Quota(QuotaCommand::List(args))
        | Command::Limit(LimitCommand::List(args))
        | Command::Version(args)
        | Command::Options(args) => check_arg_count(0, &args.words, NO_ARGS_ADVICE),
        Command::Doctor(args) => check_arg_count(0, &args.words, NO_ARGS_ADVICE),
        Command::Follow(FollowCommand::Check(args)) => {
            check_arg_count(0, &args.words, NO_ARGS_ADVICE)
        }
        Command::Follow(FollowCommand::TakeOver(args)) => {
            check_arg_count(0, &args.quiet.words, NO_ARGS_ADVICE)
        }
        Command::Check(CheckCommand::Perf(args)) => check_arg_count(0, &args.words, NO_ARGS_ADVICE),
        Command::Check(CheckCommand::Datascale(args)) => {
            check_arg_count(0, &args.words, NO_ARGS_ADVICE)
        }
        Command::Limit(LimitCommand::Set(args)) => {
            check_arg_count(0, &args.limited.words, SPECIFY_CLIENT_ADVICE)
        }
        Command::Limit(LimitCommand::Delete(args)) => {
            check_arg_count(0, &args.words, SPECIFY_CLIENT_ADVICE)
        }
        Command::Top(args) => check_arg_count(0, &args.words, NO_ARGS_ADVICE),
        Command::Playground(args) => check_arg_count(0, &args.words, NO_ARGS_ADVICE),
        Command::Role(RoleCommand::GrantPermission(args)) => {
            check_arg_count(4, &args.words, KEY_RANGE_ADVICE)
        }
        Command::Role(RoleCommand::RevokePermission(args)) => {
            check_arg_count(3, &args.words, KEY_RANGE_ADVICE)
        }
        _ => Ok(()),
    }
}

/// Fails if `revert` would take the `false` of `--yes false` for one more prefix, and turn the switch on.
/// `line` is the whole command line.
pub(super) fn check_revert_args(args: &RevertArgs, line: &[OsString]) -> Outcome {
    let has_false_prefix = args.words.len() > 1 && args.words.iter().any(|word| word == "false");
    for pair in line.windows(2).take_while(|pair| pair[0] != "--") {
        let flag = pair[0].to_string_lossy();
        if has_false_prefix && pair[1] == "false" && flag.starts_with('-') && !flag.contains('=') {
            return Err(Failure::bad_args(format!(
                "unexpected argument \"false\": write {flag}=false, or put the prefixes first"
            )));
        }
    }
    Ok(())
}

/// Fails if a `put` or `get` line in the input of `kvctl txn` has too many arguments.
pub(super) fn check_txn_line_args(op: &TxnLineOp) -> Outcome {
    match op {
        TxnLineOp::Put(args) => check_put_args(args),
        TxnLineOp::Get(args) => check_get_args(args),
        TxnLineOp::Del(DelArgs { .. }) => Ok(()),
    }
}

fn check_get_args(args: &GetArgs) -> Outcome {
    check_arg_count(2, &args.keys, KEY_RANGE_ADVICE)
}

fn check_put_args(args: &PutArgs) -> Outcome {
    check_arg_count(2, &args.words, QUOTE_VALUE_ADVICE)
}

/// Fails if `watch` has more arguments than a key and a range end.
pub(super) fn check_watch_args(args: &WatchArgs) -> Outcome {
    check_arg_count(2, &args.keys, "to run a command, put -- before it")
}

/// Fails with `advice` if there are more than `words_max` words.
fn check_arg_count(words_max: usize, words: &[OsString], advice: &str) -> Outcome {
    let Some(word) = words.get(words_max) else {
        return Ok(());
    };
    let word = quote(word.as_encoded_bytes());
    Err(Failure::bad_args(format!("unexpected argument {word}: {advice}")))
}
