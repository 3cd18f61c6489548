//! `apply`: makes keys match a directory or an exported file.
//!
//! All changes go into one transaction, so a watcher sees all of them or none. It compares the mod revision
//! of every key that it writes, and is never split or repeated.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use bytes::Bytes;
use kvd_base::amounts::counted;
use kvd_client::{Client, KeyValue};
use prost::Message as _;
use serde_json::json;

use super::directory::is_hidden;
use super::input_limits::InputLimits;
use super::source::Source;
use super::txn_limits::{
    DEFAULT_REQUEST_BYTES_MAX, check_key_count, import_advice, is_too_large, size_advice,
};
use super::undo_scope::{common_prefix, undo_scope};
use crate::args::{ApplyArgs, Globals, KubernetesViewArgs};
use crate::commands::Session;
use crate::commands::keys::batches::KeyReader;
use crate::commands::keys::format::new_syntax_error;
use crate::commands::keys::pages::KeyPager;
use crate::commands::outage::notify;
use crate::commands::output::{confirm, key_excerpt, wants_json};
use crate::commands::past::changes::Change;
use crate::commands::past::plan::{Plan, PlanStyle, guarded_txn, revert_command};
use crate::commands::past::times::current_revision;
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

/// The maximum number of keys listed per verb. A plan within the default limits is shown in full.
const LISTED_KEYS_MAX: usize = 128;
/// The syntax of a larger value is not checked, because parsing takes many times its size in memory.
const CHECKED_BYTES_MAX: usize = 2 << 20;

pub(crate) async fn apply(globals: &Globals, args: &ApplyArgs, to: &mut Streams<'_>) -> Outcome {
    let json = wants_json(globals)?;
    let prefix = args.prefix();
    let path = check_args(args)?;
    let source = Source::read(path, &prefix, args.encoding, InputLimits::new(globals))?;
    let session = Session::open(globals, to).await?;
    let current_pairs = read_current_pairs(&session.client, &source, args).await?;
    source.check_submodules(&current_pairs)?;
    let warnings = find_warnings(&source, &current_pairs, args);
    let plan = make_plan(source, current_pairs)?;
    print_plan(&plan, args, to)?;
    for warning in warnings {
        notify(&format!("Warning: {warning}."));
    }
    let changes = plan.into_changes();
    let keys = counted(changes.len() as u64, "key");
    let mut summary = "no changes".to_owned();
    let mut revision = None;
    if let Some(first) = changes.first() {
        let remedy = import_advice(globals, args, path) + &large_value_remark(&changes);
        check_key_count(&session.client, &first.key, changes.len(), &remedy).await?;
        let changed_keys = Vec::from_iter(changes.iter().map(|change| &change.key[..]));
        let scope = undo_scope(&session.client, &prefix, &changed_keys).await?;
        if scope.is_none() {
            notify(
                "Warning: you cannot undo this change, because you may read no printable prefix of a key.",
            );
        }
        if args.dry_run {
            let bytes = txn_bytes(&changes);
            if bytes > DEFAULT_REQUEST_BYTES_MAX {
                notify(&format!("Warning: {}", size_advice(bytes, &remedy).trim_end()));
            }
            summary = format!("dry run: {keys} would change");
        } else {
            let client = confirm_and_connect(&session, globals, args.yes, &keys, to)?;
            let new_revision = write(&client, &changes, &remedy).await?;
            let lead = if scope.is_some() { "To" } else { "An administrator can" };
            let (words, span) = scope.unwrap_or_else(|| (vec![common_prefix(&changed_keys)], ""));
            let flags = format!(
                "--undo={new_revision}{span} --strict --show-values=false{}",
                globals.connection_flags
            );
            let undo = revert_command(&words, &flags);
            summary =
                format!("changed {keys} in revision {new_revision}\n{lead} take it back: {undo}");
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
    if !args.prune {
        return read_keys(client, source).await;
    }
    let prefix = args.prefix();
    let pairs = KeyPager::new(client, &prefix, 0)
        .collect(|kv| {
            let is_visible = kv.key.strip_prefix(&prefix[..]).is_some_and(|name| !is_hidden(name));
            let may_prune = is_visible && !source.leased_keys.contains(&kv.key);
            may_prune || source.values.contains_key(&kv.key)
        })
        .await?;
    Ok(pairs)
}

/// Reads the source's keys at one revision.
async fn read_keys(client: &Client, source: &Source) -> Result<Vec<KeyValue>, Failure> {
    let keys = source.values.keys();
    let Some(first) = keys.clone().next() else { return Ok(Vec::new()) };
    let revision = current_revision(client, first).await?;
    let mut reader = KeyReader::new(client, keys.clone().map(|key| (key.clone(), revision)));
    let mut pairs = Vec::new();
    for _ in keys {
        pairs.extend(reader.next().await?);
    }
    Ok(pairs)
}

/// Returns the likely mistakes in the plan. They quote no value.
fn find_warnings(source: &Source, current_pairs: &[KeyValue], args: &ApplyArgs) -> Vec<String> {
    let mut warnings = Vec::new();
    for kv in current_pairs {
        let Some(value) = source.values.get(&kv.key) else { continue };
        let key = key_excerpt(&kv.key);
        if *value == kv.value {
            if kv.lease != 0 {
                warnings.push(format!(
                    "{key} is unchanged, but has the lease {:x} and will be deleted when that expires",
                    kv.lease
                ));
            }
        } else if value.len().max(kv.value.len()) <= CHECKED_BYTES_MAX
            && let Some(error) = new_syntax_error(&kv.key, &kv.value, value)
        {
            warnings.push(format!("{key} was valid, and becomes {}", error.summary));
        }
    }
    if args.prune && args.prefix() == b"/" {
        warnings.push(
            "--prune covers every key under /, including those of other programs such as Kubernetes: check \
             --prefix".to_owned(),
        );
    }
    warnings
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
    // Some CI services give every job a terminal.
    let shows_values = args.show_values.unwrap_or(!args.yes && io::stderr().is_terminal());
    let style = PlanStyle {
        action: "The plan",
        creation: "create",
        viewer: shows_values.then_some(&viewer),
        keys_max: LISTED_KEYS_MAX,
    };
    plan.print(&style, to)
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
async fn write(client: &Client, changes: &[Change], remedy: &str) -> Result<i64, Failure> {
    match client.txn(guarded_txn(changes, &[])).await {
        Ok(response) if response.succeeded => Ok(response.header.unwrap_or_default().revision),
        Ok(_) => Err(Failure::new(
            failure::CONDITION_FAILED,
            "another client changed a key of the plan, so nothing was written: run the command again",
        )),
        Err(error) if is_too_large(&error) => Err(Failure::with_context("nothing was written", &error)
            .with_details(size_advice(txn_bytes(changes), remedy))),
        Err(error) if failure::is_unanswered(&error) => Err(Failure::of_write(error).append_details(
            "The change is applied as a whole or not at all. It is safe to run the command again.\n",
        )),
        Err(error) => Err(error.into()),
    }
}

/// Names a key that neither smaller parts nor `import` can write within the default limit, if there is one.
fn large_value_remark(changes: &[Change]) -> String {
    let Some(part) = changes.chunks(1).find(|part| txn_bytes(part) > DEFAULT_REQUEST_BYTES_MAX)
    else {
        return String::new();
    };
    let key = key_excerpt(&part[0].key);
    format!("The key {key} alone needs more than the default limit, even with `import`.\n")
}

fn txn_bytes(changes: &[Change]) -> usize {
    changes.chunks(1).map(|part| guarded_txn(part, &[]).into_request().encoded_len()).sum()
}
