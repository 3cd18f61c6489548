//! Keeps simple tokens valid while they are used at any member, and ends the others.
//!
//! Once per *period*, a tenth of the lifetime, each member reports the tokens that it has seen in use. The
//! leader expires those without a known use for 1.2 lifetimes:
//!
//! ```text
//! last use ─ up to 0.1 ─► reported ─ 1.2 ─► due ─ up to 0.1 ─► expired      1.2 to 1.4 lifetimes in all
//! ```
//!
//! The extra 0.2 lifetimes let the report of a last-moment use arrive. Only the time during which one leader
//! has had a quorum counts, because members cannot report at other times.
//!
//! A client may log in for every request, so the leader also evicts tokens above a limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{Authenticate, ExpireTokens};
use kvd_base::ids::Term;
use kvd_raft::Role;
use kvd_state::apply;
use kvd_state::auth::simple::Digest;
use kvd_state::auth::tokens::STORED_TOKENS_LEVEL;
use kvd_state::error::Result;
use tokio::time::{sleep, timeout};

use crate::replica::context::MemberContext;
use crate::replica::off_thread::visit_all;

/// The period at the default lifetime. A longer one would be too long for a leader that has the default.
const PERIOD_MAX: Duration = Duration::from_secs(30);
/// A leader whose check is late by less than this, or by less than a period, has merely been busy.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// How long an urgent report waits for further uses, because each report visits all tokens.
const URGENT_DELAY: Duration = Duration::from_millis(50);
/// Most tokens in one command.
const BATCH: usize = 4_096;
/// Most local tokens that are being stored at a time.
const STORES_IN_FLIGHT: usize = 64;

/// Reports, expires and evicts tokens. Never returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let period = (member.auth.tokens.lifetime / 10).min(PERIOD_MAX);
        let reports = async {
            loop {
                if timeout(period, member.auth.tokens.urgent_use.notified()).await.is_ok() {
                    sleep(URGENT_DELAY).await;
                }
                report(&member).await;
            }
        };
        tokio::join!(reports, maintain_locally(&member, period), expire_as_leader(&member, period));
    })
}

/// Tells the cluster which tokens were used at this member since its last report.
pub async fn report(member: &MemberContext) {
    let tokens = &member.auth.tokens;
    let digests = visit_all(tokens.stored.len(), || tokens.take_unreported());
    for (number, batch) in digests.chunks(BATCH).enumerate() {
        if let Err(error) = member.report_token_use(batch).await {
            tracing::debug!(%error, "cannot report the tokens in use; trying again");
            tokens.set_unreported(&digests[number * BATCH..]);
            return;
        }
    }
    if !tokens.local.is_empty() && apply::protocol_level(&member.store) >= STORED_TOKENS_LEVEL {
        store_local(member).await;
    }
}

/// Stores the tokens in use that were issued before the upgrade was finalized.
async fn store_local(member: &MemberContext) {
    let tokens = &member.auth.tokens;
    // Read the revision first, so that a revocation at any later time makes the commands fail.
    let auth_revision = member.auth.view().revision();
    let used = visit_all(tokens.local.len(), || tokens.take_used_local(Instant::now()));
    stream::iter(used)
        .for_each_concurrent(STORES_IN_FLIGHT, |(digest, token)| async move {
            let login = Authenticate {
                name: token.user.to_string(),
                token_digest: digest.to_vec().into(),
                auth_revision,
                is_adopted: token.is_adopted,
                ..Authenticate::default()
            };
            if let Err(error) = member.propose(Request::Authenticate(login)).await {
                tracing::debug!(%error, "cannot store a token; trying again after its next use");
            }
        })
        .await;
}

/// Counts open streams as use, and ends local tokens. This must continue without a quorum.
async fn maintain_locally(member: &MemberContext, period: Duration) {
    let tokens = &member.auth.tokens;
    let limit = member.config.tokens_max();
    loop {
        let _elapsed = timeout(period, tokens.local.grown_above(limit)).await;
        tokens.use_held(Instant::now());
        visit_all(tokens.local.len(), || {
            tokens.end_local(&tokens.local.idle_for(tokens.lifetime, Instant::now()));
            tokens.end_local(&tokens.local.surplus(limit));
        });
    }
}

/// A time during which this member has been a leader with a quorum, without a pause.
#[derive(Clone, Copy)]
struct Tenure {
    term: Term,
    since: Instant,
    confirmed_at: Instant,
}

async fn expire_as_leader(member: &MemberContext, period: Duration) {
    let stored = &member.auth.tokens.stored;
    let gap_max = period + period.max(PAUSE_MIN);
    let mut tenure: Option<Tenure> = None;
    loop {
        let _elapsed = timeout(period, stored.grown_above(member.config.tokens_max())).await;
        let previous = tenure.take();
        let status = member.status();
        if stored.is_empty() || status.role != Role::Leader || member.read_barrier().await.is_err()
        {
            continue;
        }
        let now = Instant::now();
        let since = previous
            .filter(|it| it.term == status.term && now - it.confirmed_at <= gap_max)
            .map_or(now, |it| it.since);
        let current = *tenure.insert(Tenure { term: status.term, since, confirmed_at: now });
        if let Err(error) = expire(member, current).await {
            tracing::debug!(%error, "cannot expire tokens; trying again");
        }
    }
}

/// Ends the stored tokens that were idle at the leader's last confirmation, then those above the limit.
async fn expire(member: &MemberContext, tenure: Tenure) -> Result<()> {
    let tokens = &member.auth.tokens;
    let stored = &tokens.stored;
    let idle_time = tokens.lifetime + tokens.lifetime / 5;
    if tenure.confirmed_at - tenure.since > idle_time {
        let idle = visit_all(stored.len(), || stored.idle_for(idle_time, tenure.confirmed_at));
        propose_expiry(member, tenure.term, &idle).await?;
    }
    let surplus = visit_all(stored.len(), || stored.surplus(member.config.tokens_max()));
    propose_expiry(member, tenure.term, &surplus).await
}

async fn propose_expiry(member: &MemberContext, term: Term, digests: &[Digest]) -> Result<()> {
    for batch in digests.chunks(BATCH) {
        let expiry = ExpireTokens { term: term.0, digests: batch.concat().into() };
        member.propose(Request::ExpireTokens(expiry)).await?;
    }
    Ok(())
}
