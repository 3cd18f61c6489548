//! `apply`: makes keys match a directory or an exported file.
//!
//! All changes go into one transaction, so a watcher sees all of them or none. It compares the mod revision
//! of every key that it writes, and is never split or repeated.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use bytes::Bytes;
use kvd_base::amounts::counted;
use kvd_client::{Client, GetOptions, KeyValue, WireError};
use prost::Message as _;
use serde_json::json;

use super::source::{Source, is_hidden};
use super::txn_limits::{DEFAULT_REQUEST_BYTES_MAX, check_key_count, is_too_large, size_advice};
use crate::args::{ApplyArgs, Globals, KubernetesViewArgs};
use crate::commands::Session;
use crate::commands::keys::pages::KeyPager;
use crate::commands::outage::notify;
use crate::commands::output::{confirm, key_excerpt, wants_json};
use crate::commands::past::changes::Change;
use crate::commands::past::plan::{Plan, PlanStyle, guarded_txn, undo_command};
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

/// The maximum number of keys listed per verb. A plan within the default limits is shown in full.
const LISTED_KEYS_MAX: usize = 128;

pub(crate) async fn apply(globals: &Globals, args: &ApplyArgs, to: &mut Streams<'_>) -> Outcome {
    let json = wants_json(globals)?;
    let prefix = args.prefix();
    let source = Source::read(check_args(args)?, &prefix, args.encoding)?;
    let session = Session::open(globals, to).await?;
    let current_pairs = read_current_pairs(&session.client, &source, args).await?;
    let plan = make_plan(source, current_pairs)?;
    print_plan(&plan, args, to)?;
    let changes = plan.into_changes();
    let keys = counted(changes.len() as u64, "key");
    let mut summary = "no changes".to_owned();
    let mut revision = None;
    if let Some(first) = changes.first() {
        check_key_count(&session.client, &first.key, changes.len()).await?;
        if args.dry_run {
            let bytes = txn_bytes(&changes);
            if bytes > DEFAULT_REQUEST_BYTES_MAX {
                notify(&format!("Warning: {}", size_advice(bytes).trim_end()));
            }
            summary = format!("dry run: {keys} would change");
        } else {
            let client = confirm_and_connect(&session, globals, args.yes, &keys, to)?;
            let scope = undo_scope(&client, &prefix, &changes).await?;
            let new_revision = write(&client, &changes).await?;
            let undo = undo_command(scope, new_revision, &globals.connection_flags);
            summary = format!("changed {keys} in revision {new_revision}\nTo take it back: {undo}");
            revision = Some(new_revision);
        }
    }
    if json {
        notify(&summary);
        summary = json!({ "changes": changes.len(), "revision": revision }).to_string();
    }
    writeln!(to.out, "{summary}")?;
    if args.exit_code && !changes.is_empty() {
        return Err(Failure::silent(failure::DIFFERENT));
    }
    Ok(())
}

/// Returns the path of the source.
fn check_args(args: &ApplyArgs) -> Result<&Path, Failure> {
    let [path] = &args.words[..] else {
        return Err(Failure::bad_args(
            "apply requires one directory, or one file from `kvctl export`",
        ));
    };
    if args.prune && args.prefix().is_empty() {
        return Err(Failure::bad_args(
            "--prune requires a --prefix that is not empty, such as shop/",
        ));
    }
    if args.exit_code && !args.dry_run {
        return Err(Failure::bad_args("--exit-code requires --dry-run"));
    }
    Ok(Path::new(path))
}

/// Reads the source's keys, and the candidates for `--prune`, at one revision.
async fn read_current_pairs(
    client: &Client,
    source: &Source,
    args: &ApplyArgs,
) -> Result<Vec<KeyValue>, Failure> {
    let prefix = args.prefix();
    let mut pages = match (source.values.first_key_value(), source.values.last_key_value()) {
        (Some((first, _)), Some((last, _))) if !args.prune => {
            KeyPager::of_range(client, first.clone(), [&last[..], &[0]].concat().into())
        }
        _ => KeyPager::new(client, &prefix, 0),
    };
    pages
        .collect(|kv| {
            let is_visible = kv.key.strip_prefix(&prefix[..]).is_some_and(|name| !is_hidden(name));
            let may_prune = args.prune && is_visible && !source.leased_keys.contains(&kv.key);
            may_prune || source.values.contains_key(&kv.key)
        })
        .await
}

/// Plans to replace `current_pairs` with the source. Fails if that would overwrite a key with a lease.
fn make_plan(mut source: Source, current_pairs: Vec<KeyValue>) -> Result<Plan, Failure> {
    let mut plan = Plan::default();
    for kv in current_pairs {
        match source.values.remove(&kv.key) {
            Some(value) if value == kv.value => {}
            Some(_) if kv.lease != 0 => {
                return Err(Failure::error(format!(
                    "{} has the lease {:x}, so a running program may own it: remove it from the source, or \
                     delete the key first. Nothing was written",
                    key_excerpt(&kv.key),
                    kv.lease
                )));
            }
            None if kv.lease != 0 => plan.skip(&kv.key, "it has a lease"),
            value => plan.add(change_to(value, kv.key.clone(), Some(kv))),
        }
    }
    for (key, value) in source.values {
        plan.add(change_to(Some(value), key, None));
    }
    for key in source.leased_keys {
        plan.skip(&key, "it was exported with a lease");
    }
    Ok(plan)
}

fn change_to(value: Option<Bytes>, key: Bytes, current: Option<KeyValue>) -> Change {
    Change {
        key,
        before: value.map(|value| KeyValue { value, ..KeyValue::default() }),
        after: current,
    }
}

fn print_plan(plan: &Plan, args: &ApplyArgs, to: &mut Streams<'_>) -> Outcome {
    let viewer = KubernetesViewArgs::default().viewer()?;
    let shows_values = args.show_values || io::stderr().is_terminal();
    let style = PlanStyle {
        action: "The plan",
        creation: "create",
        viewer: shows_values.then_some(&viewer),
        keys_max: LISTED_KEYS_MAX,
    };
    // A closed pipe usually counts as success, but here it would hide that nothing was written.
    plan.print(&style, to).map_err(|failure| Failure { code: failure::IO, ..failure })
}

/// Asks the user unless `is_confirmed`, and returns the client for the write.
fn confirm_and_connect(
    session: &Session,
    globals: &Globals,
    is_confirmed: bool,
    keys: &str,
    to: &mut Streams<'_>,
) -> Result<Client, Failure> {
    if is_confirmed {
        return Ok(session.client.clone());
    }
    if !confirm(&globals.prompt_with_profile(&format!("Change {keys}?")), to)? {
        return Err(Failure::error("nothing was written; add --yes to confirm"));
    }
    // The old connection may be gone after a long review.
    session.new_client(globals, session.endpoints())
}

/// Writes all changes, and returns their revision.
async fn write(client: &Client, changes: &[Change]) -> Result<i64, Failure> {
    match client.txn(guarded_txn(changes)).await {
        Ok(response) if response.succeeded => Ok(response.header.unwrap_or_default().revision),
        Ok(_) => Err(Failure::new(
            failure::CONDITION_FAILED,
            "another client changed a key of the plan, so nothing was written: run the command again",
        )),
        Err(error) if is_too_large(&error) => Err(Failure::with_context("nothing was written", &error)
            .with_details(size_advice(txn_bytes(changes)))),
        Err(error) if failure::is_unanswered(&error) => Err(Failure::of_write(error).append_details(
            "The change is applied as a whole or not at all. It is safe to run the command again.\n",
        )),
        Err(error) => Err(error.into()),
    }
}

fn txn_bytes(changes: &[Change]) -> usize {
    guarded_txn(changes).into_request().encoded_len()
}

/// Returns the prefix for `revert`, which reads all of it. A tenant may have only a part of `prefix`.
async fn undo_scope<'k>(
    client: &Client,
    prefix: &'k [u8],
    changes: &'k [Change],
) -> Result<&'k [u8], Failure> {
    if prefix.is_empty() {
        return Ok(common_prefix(changes));
    }
    match client.get(prefix, GetOptions::new().prefix().keys_only().limit(1)).await {
        Ok(_) => Ok(prefix),
        Err(error) if error.wire() == Some(WireError::PermissionDenied) => {
            Ok(common_prefix(changes))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the longest prefix of all changed keys.
fn common_prefix(changes: &[Change]) -> &[u8] {
    let keys = changes.iter().map(|change| &change.key[..]);
    keys.reduce(|prefix, key| &prefix[..prefix.iter().zip(key).take_while(|(a, b)| a == b).count()])
        .unwrap_or_default()
}
