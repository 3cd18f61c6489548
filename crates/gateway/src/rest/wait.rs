//! `?wait=30s&after=7`: holds a read back until its keys have changed after a revision.
//!
//! A wait may report a change that did not happen, but never misses one. If the history after the revision is
//! compacted, or the store was restored to an earlier revision, the keys count as changed. A key also counts
//! as changed if its ETag is not listed in the request's `If-None-Match` or `If-Match`, because a 304 would
//! tell the client that its copy is current.

use std::time::Duration;

use futures_util::FutureExt;
use kvd_api::call::{SPLIT_RESPONSE_MARKER, with_deadline};
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::wire::RangeResponse;
use tokio::time::{Instant, sleep, timeout_at};

use super::problem::Result;
use super::query::{Query, Wait};
use super::read::{RANGE, current_revision};
use super::session::Session;
use super::watcher::{self, Watcher};

/// How often a wait that has timed out asks the watch for its progress. It is also the pause before retrying
/// after a token error.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How a wait ended.
pub(super) enum Outcome {
    Changed,
    /// The wait timed out, and the keys have not changed up to `revision`.
    Unchanged {
        revision: i64,
        /// `None` for a prefix or a missing key.
        mod_revision: Option<i64>,
    },
}

pub(super) async fn wait(session: &mut Session, query: &Query, wait: Wait) -> Result<Outcome> {
    let deadline = Instant::now() + wait.timeout;
    let after = match wait.after {
        Some(0) => return Ok(Outcome::Changed),
        Some(revision) => revision,
        None => current_revision(session, query).await?,
    };
    loop {
        match wait_for_change(session, query, after, deadline).await {
            Err(problem) if problem.is(WireError::Compacted) => return Ok(Outcome::Changed),
            Err(problem) if session.can_recover_from(&problem) && Instant::now() < deadline => {
                sleep(RETRY_PAUSE).await;
            }
            outcome => return outcome,
        }
    }
}

async fn wait_for_change(
    session: &mut Session,
    query: &Query,
    mut after: i64,
    deadline: Instant,
) -> Result<Outcome> {
    let probe = RangeRequest { keys_only: true, count_only: query.is_prefix, ..query.range() };
    let reply: RangeResponse = session.call_unary(RANGE, &probe).await?;
    let store_revision = reply.header.unwrap_or_default().revision;
    let mod_revision = reply.decode_kvs()?.pop().map(|kv| kv.mod_revision);
    if after > store_revision
        || mod_revision > Some(after)
        || !query.condition.allows_wait(mod_revision)
    {
        return Ok(Outcome::Changed);
    }
    if mod_revision.is_some() {
        // The key's mod revision shows that it has not changed since `after`, so watch from the current
        // revision instead. That works even if `after` has been compacted.
        after = store_revision;
    }
    let mut watcher = Watcher::open(session, query, after + 1, deadline, RETRY_PAUSE).await?;
    if let Ok(change) = timeout_at(deadline, has_event_up_to(&mut watcher, i64::MAX)).await {
        change?;
        return Ok(Outcome::Changed);
    }
    // The wait timed out, but a lagging watcher may just not have delivered a change yet. Let it reach the
    // current revision before reporting that nothing changed.
    let revision = current_revision(session, query).await?;
    if revision != after {
        let catch_up_deadline = Instant::now() + session.member.request_timeout();
        if with_deadline(Some(catch_up_deadline), has_event_up_to(&mut watcher, revision).map(Ok))
            .await??
        {
            return Ok(Outcome::Changed);
        }
    }
    Ok(Outcome::Unchanged { revision, mod_revision })
}

/// Returns true at the first event, or false when the watcher has reached `revision` without one.
async fn has_event_up_to(watcher: &mut Watcher, revision: i64) -> Result<bool> {
    loop {
        let reply = watcher.next().await?;
        if reply == SPLIT_RESPONSE_MARKER {
            return Ok(true);
        }
        let response = watcher::decode(reply)?;
        if !response.events.is_empty() {
            return Ok(true);
        }
        if response.header.unwrap_or_default().revision >= revision {
            return Ok(false);
        }
    }
}
