//! completion: scripts for shells, and the suggestions that they ask for.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use kvd_client::{Client, GetOptions, Result};

use super::build_runtime;
use super::session::non_interactive_client;
use crate::args::{CompletionLookups, Globals, command_with_completers, help};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Time limit for looking up suggestions on the server, so that the Tab key stays responsive.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of keys that are read for suggestions.
const SUGGESTED_KEYS_MAX: i64 = 1_000;

const SUGGESTION_LOOKUPS: CompletionLookups = CompletionLookups {
    keys: complete_keys,
    members: |globals, _| fetch_suggestions(globals, list_members),
    leases: |globals, _| fetch_suggestions(globals, list_leases),
    users: complete_users,
    roles: complete_roles,
};

pub(crate) fn completion(words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    let [shell] = words else {
        let message = format!("accepts 1 arg(s), received {}", words.len());
        return Err(Failure::error(message).with_details(usage()));
    };
    let Some(script) = kvd_completion::script(&shell.to_string_lossy(), "kvctl") else {
        let message = format!("invalid argument {shell:?} for \"kvctl completion\"");
        return Err(Failure::error(message).with_details(usage()));
    };
    Ok(to.out.write_all(&script)?)
}

fn usage() -> String {
    help::usage_for_command("completion")
}

/// If a completion script started kvctl, prints the suggestions and returns the exit code. Otherwise returns
/// `None`.
pub(crate) fn run_completion_if_requested() -> Option<ExitCode> {
    kvd_completion::complete_if_requested("kvctl", |words| {
        command_with_completers(SUGGESTION_LOOKUPS, words)
    })
}

type Suggestions = Vec<(String, String)>;

/// Runs a lookup on the server. Returns no names if it fails or times out.
fn fetch_suggestions<F>(globals: &Globals, lookup: impl FnOnce(Client) -> F) -> Suggestions
where
    F: Future<Output = Result<Suggestions>>,
{
    let client = non_interactive_client(globals, LOOKUP_TIMEOUT);
    let (Some(client), Ok(runtime)) = (client, build_runtime(1)) else {
        return Vec::new();
    };
    let response =
        runtime.block_on(async { tokio::time::timeout(LOOKUP_TIMEOUT, lookup(client)).await });
    // Print no error message, because it would garble the user's command line.
    response.ok().and_then(Result::ok).unwrap_or_default()
}

/// Returns the keys that start with `prefix`, cut after the next slash as in file name completion.
fn complete_keys(globals: &Globals, prefix: &str) -> Suggestions {
    fetch_suggestions(globals, |client| async move {
        let options = GetOptions::new().prefix().keys_only().limit(SUGGESTED_KEYS_MAX);
        let page = client.get(prefix, options.serializable()).await?;
        let mut names = BTreeMap::new();
        for kv in page.kvs {
            let Ok(key) = String::from_utf8(kv.key.to_vec()) else {
                continue;
            };
            // The command would read a key such as `--prefix` as a flag.
            if key.starts_with('-') {
                continue;
            }
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            let end = rest.find('/').map_or(key.len(), |at| prefix.len() + at + 1);
            names.insert(key[..end].to_owned(), String::new());
        }
        Ok(names.into_iter().collect())
    })
}

fn complete_users(globals: &Globals, prefix: &str) -> Suggestions {
    fetch_suggestions(globals, |client| async move {
        Ok(filter_by_prefix(client.user_list().await?.users, prefix))
    })
}

fn complete_roles(globals: &Globals, prefix: &str) -> Suggestions {
    fetch_suggestions(globals, |client| async move {
        Ok(filter_by_prefix(client.role_list().await?.roles, prefix))
    })
}

/// Returns the names that begin with `prefix` and would not be read as flags.
fn filter_by_prefix(names: Vec<String>, prefix: &str) -> Suggestions {
    names
        .into_iter()
        .filter(|name| name.starts_with(prefix) && !name.starts_with('-'))
        .map(|name| (name, String::new()))
        .collect()
}

async fn list_members(client: Client) -> Result<Suggestions> {
    let members = client.member_list(false).await?.members;
    Ok(members.into_iter().map(|member| (format!("{:x}", member.id), member.name)).collect())
}

async fn list_leases(client: Client) -> Result<Suggestions> {
    let leases = client.leases().await?.leases;
    Ok(leases.into_iter().map(|lease| (format!("{:x}", lease.id), String::new())).collect())
}
