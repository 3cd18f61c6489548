//! Refuses to undo writes of the v2 API, whose keys the v3 API can neither read nor write.
//!
//! Every revision changes at least one key. So a revision without an event in a watch of all keys has changed
//! only keys of the v2 API. Behind etcd's gRPC proxy, that watch may hang or miss other namespaces, so it is
//! tried only if the server reports such keys.

use std::cell::RefCell;
use std::collections::BTreeSet;

use kvd_client::{Client, Event, Span};
use serde::Deserialize;

use super::request::Request;
use crate::commands::past::changes::Change;
use crate::commands::past::replay::{read_matching_events, revision_of};
use crate::commands::past::times::current_revision;
use crate::failure::{self, Failure, Outcome};
use crate::revisions::Revisions;

/// Fails if all `revisions` are v2 writes or, in an `--undo` for the whole store, if one is. `changes` are
/// the changes that they have made under the requested prefixes.
pub(super) async fn refuse(
    request: &Request<'_>,
    revisions: &Revisions,
    changes: &[Change],
) -> Outcome {
    let Request { client, args, .. } = *request;
    let must_undo_all = args.undo.is_some() && request.is_whole_store();
    let is_one_revision = revisions.first() == revisions.last();
    // A backup may come from another cluster, whose revisions are not this server's.
    if request.backup.is_some()
        || !changes.is_empty() && (is_one_revision || !must_undo_all)
        || revisions.last() > current_revision(client, &request.prefixes[0]).await?
        || !reports_v2_history(client).await
    {
        return Ok(());
    }
    let visible = RefCell::new(BTreeSet::new());
    let record = |event: &Event| {
        visible.borrow_mut().insert(revision_of(event));
        false
    };
    let period = revisions.first()..=revisions.last();
    read_matching_events(client, b"", Span::Prefix, period, &record).await?;
    let visible = visible.into_inner();
    let (others, hidden): (Vec<_>, Vec<_>) = (revisions.runs().iter().cloned().flatten())
        .map(|revision| revision..=revision)
        .partition(|run| visible.contains(run.start()));
    let Some(hidden) = Revisions::new(hidden) else { return Ok(()) };
    let details = match Revisions::new(others) {
        Some(_) if !must_undo_all => return Ok(()),
        Some(others) => format!("To undo the other revisions, use --undo={}.\n", others.to_list()),
        None => String::new(),
    };
    let message = format!(
        "{} changed keys of the v2 API, which revert cannot restore, so nothing was written: set them again \
         through the v2 API, or read them from a restored backup",
        hidden.describe()
    );
    let code = if args.strict { failure::CONDITION_FAILED } else { failure::ERROR };
    Err(Failure::new(code, message).with_details(details))
}

/// Returns true if the server's history contains keys of the v2 API. Any error counts as false, because etcd
/// and its proxy lack the route, and a tenant may neither call it nor use the v2 API.
async fn reports_v2_history(client: &Client) -> bool {
    #[derive(Deserialize)]
    struct FoldersResponse {
        v2_bytes: u64,
    }
    let Ok((_, body)) = client.user_page("/v1/folders?depth=0&limit=1").await else {
        return false;
    };
    serde_json::from_slice(&body).is_ok_and(|page: FoldersResponse| page.v2_bytes > 0)
}
