//! tree: the keys as folders, with the number of keys in each and, if wanted, their size.
//!
//! kvd counts on the server. With etcd, kvctl reads all keys, and also their values if sizes are requested.

use std::cmp::Reverse;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_api::folders::{Folder, Folders, folder_at_depth};
use kvd_base::amounts::{counted, size};
use kvd_client::{Client, QuotaUsage};
use prost::Message as _;
use serde::Deserialize;
use serde_json::json;

use super::pages::KeyPager;
use crate::args::{Globals, TreeArgs};
use crate::commands::limits::quota;
use crate::commands::output::{bytes_to_json, excerpt, key_excerpt, notify, wants_json};
use crate::commands::progress;
use crate::commands::{Session, parse_prefix_argument};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Default time limit for each request of `tree`. The server counts a million keys in less than a second.
const DEFAULT_REQUEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// The prefix whose keys are counted, the number of folder levels, and whether sizes are summed too.
struct KeyCountOptions<'w> {
    prefix: &'w [u8],
    depth: usize,
    with_sizes: bool,
}

pub(crate) async fn tree(globals: &Globals, args: &TreeArgs, to: &mut Streams<'_>) -> Outcome {
    let json = wants_json(globals)?;
    let prefix = parse_prefix_argument(&args.words)?;
    let with_sizes = match &args.by[..] {
        "name" | "keys" => false,
        "size" => true,
        other => {
            return Err(Failure::bad_feature(format!(
                "unknown order {other}: use name, keys or size"
            )));
        }
    };
    let scope = KeyCountOptions {
        prefix: &prefix,
        depth: usize::try_from(args.depth).unwrap_or(0).max(1),
        with_sizes,
    };
    let session = Session::open(globals, to).await?;
    let time_limit = globals.explicit_command_timeout().unwrap_or(DEFAULT_REQUEST_TIMEOUT);
    let client = session.client.with_timeout(time_limit);
    let counting = async {
        match count_keys_on_server(&client, &scope).await? {
            Some(folders) => Ok(folders),
            None => count_keys_locally(&client, &scope).await,
        }
    };
    let Folders { mut folders, revision, v2_bytes, .. } =
        progress::with_spinner("counting", counting).await?;
    match &args.by[..] {
        "keys" => folders.sort_by_key(|folder| Reverse(folder.keys)),
        "size" => folders.sort_by_key(|folder| Reverse(folder.history_bytes)),
        _ => {}
    }
    // Hide folders whose keys are all deleted, unless sizes are shown: their old revisions still use space.
    folders.retain(|folder| folder.keys > 0 || with_sizes);
    let quotas = quota::fetch_visible_quotas(&session.client).await?;
    if json {
        write_json(&folders, &quotas, with_sizes, to)?
    } else {
        write_text(&folders, &quotas, with_sizes, to)?
    }
    print_overlapping_quotas(&prefix, &folders, &quotas, to)?;
    if v2_bytes > 0 {
        let line = format!(
            "Not listed: {} of v2 API keys and their history. `KVCTL_API=2 kvctl ls --recursive` lists the keys.",
            size(v2_bytes)
        );
        notify(to, &line)?;
    }
    let sum = |part: fn(&Folder) -> u64| folders.iter().map(part).sum::<u64>();
    let keys = counted(sum(|folder| folder.keys), "key");
    let bytes = if with_sizes {
        let now = sum(|folder| folder.bytes);
        let all = sum(|folder| folder.history_bytes);
        format!(", {}, {} with history", size(now), size(all))
    } else {
        String::new()
    };
    notify(to, &format!("{keys}{bytes} at revision {revision}"))
}

/// Prints to standard error the quotas that overlap `prefix`, except those already shown beside a folder.
fn print_overlapping_quotas(
    prefix: &[u8],
    folders: &[Folder],
    quotas: &[QuotaUsage],
    to: &mut Streams<'_>,
) -> Outcome {
    for quota in quotas {
        let name = quota.prefix();
        let overlaps = name.starts_with(prefix) || prefix.starts_with(name);
        if overlaps && folders.iter().all(|folder| folder.name != name) {
            notify(
                to,
                &format!("quota of {}: {}", key_excerpt(name), quota::describe_quota(quota)),
            )?;
        }
    }
    Ok(())
}

fn find_folder_quota<'q>(folder: &Folder, quotas: &'q [QuotaUsage]) -> Option<&'q QuotaUsage> {
    quotas.iter().find(|quota| quota.prefix() == folder.name)
}

/// One page of the response from kvd's HTTP route `/v1/folders`, which counts the keys in each folder.
#[derive(Deserialize)]
struct FoldersResponse {
    revision: i64,
    folders: Vec<FolderEntry>,
    next: Option<String>,
    #[serde(default)]
    v2_bytes: u64,
}

/// The key count and sizes of one folder, as the server reports them. `name` is base64-encoded.
#[derive(Deserialize)]
struct FolderEntry {
    name: String,
    keys: u64,
    bytes: u64,
    history_bytes: u64,
}

/// Asks the server to count. Returns `None` if it cannot, because it is an etcd or an older kvd.
async fn count_keys_on_server(
    client: &Client,
    scope: &KeyCountOptions<'_>,
) -> Result<Option<Folders>, Failure> {
    let mut counted = Folders::default();
    let mut from = Some(Vec::new());
    while let Some(first) = from {
        let path = format!(
            "/v1/folders?prefix={}&depth={}&revision={}&from={}",
            percent_encode(scope.prefix),
            scope.depth,
            counted.revision,
            percent_encode(&first),
        );
        // etcd lacks this route and may abort the request, so on any error let the caller count the keys
        // itself.
        let Ok((status, body)) = client.user_page(&path).await else {
            return Ok(None);
        };
        if !status.is_success() {
            return Ok(None);
        }
        let page: FoldersResponse =
            serde_json::from_slice(&body).map_err(invalid_response_failure)?;
        for line in page.folders {
            counted.folders.push(Folder {
                name: STANDARD.decode(line.name).map_err(invalid_response_failure)?.into(),
                keys: line.keys,
                bytes: line.bytes,
                history_bytes: line.history_bytes,
                ..Folder::default()
            });
        }
        counted.revision = page.revision;
        counted.v2_bytes += page.v2_bytes;
        from = page
            .next
            .map(|next| STANDARD.decode(next))
            .transpose()
            .map_err(invalid_response_failure)?;
    }
    Ok(Some(counted))
}

fn invalid_response_failure(error: impl std::fmt::Display) -> Failure {
    Failure::error(format!("cannot parse the response from /v1/folders: {error}"))
}

/// Encodes bytes for a URL's query string.
fn percent_encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("%{byte:02x}")).collect()
}

/// Reads all keys, and counts them in kvctl.
async fn count_keys_locally(
    client: &Client,
    scope: &KeyCountOptions<'_>,
) -> Result<Folders, Failure> {
    let mut pages = KeyPager::new(client, scope.prefix, 0);
    if !scope.with_sizes {
        pages = pages.keys_only();
    }
    let mut folders: Vec<Folder> = Vec::new();
    loop {
        let page = pages.next().await?;
        if page.is_empty() {
            break;
        }
        for kv in page {
            let name = folder_at_depth(&kv.key, scope.prefix.len(), scope.depth);
            // Keys come in order, so those of a folder follow each other.
            if folders.last().is_none_or(|last| last.name != name) {
                folders.push(Folder { name: name.to_vec().into(), ..Folder::default() });
            }
            if let Some(last) = folders.last_mut() {
                last.keys += 1;
                last.bytes += kv.encoded_len() as u64;
                last.history_bytes = last.bytes;
            }
        }
    }
    Ok(Folders { folders, revision: pages.revision, ..Folders::default() })
}

fn write_json(
    folders: &[Folder],
    quotas: &[QuotaUsage],
    with_sizes: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    for folder in folders {
        let mut line = json!({ "name": bytes_to_json(&folder.name), "keys": folder.keys });
        if with_sizes {
            line["bytes"] = json!(folder.bytes);
            line["history_bytes"] = json!(folder.history_bytes);
        }
        if let Some(quota) = find_folder_quota(folder, quotas) {
            line["quota"] = quota::quota_json(quota);
        }
        writeln!(to.out, "{line}")?;
    }
    Ok(())
}

fn write_text(
    folders: &[Folder],
    quotas: &[QuotaUsage],
    with_sizes: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    let names: Vec<String> = folders.iter().map(|folder| excerpt(&folder.name)).collect();
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    for (folder, name) in folders.iter().zip(names) {
        let is_key = folder.keys == 1 && !folder.name.ends_with(b"/");
        let count = if is_key { String::new() } else { counted(folder.keys, "key") };
        let mut line = format!("{name:width$}  {count:>12}");
        if with_sizes {
            let history = if folder.history_bytes > folder.bytes {
                format!("{} with history", size(folder.history_bytes))
            } else {
                String::new()
            };
            line.push_str(&format!("  {:>10}  {history}", size(folder.bytes)));
        }
        if let Some(quota) = find_folder_quota(folder, quotas) {
            line = format!("{}  quota: {}", line.trim_end(), quota::describe_quota(quota));
        }
        writeln!(to.out, "{}", line.trim_end())?;
    }
    Ok(())
}
