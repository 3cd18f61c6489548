//! The leases of `?ttl`.
//!
//! Each put grants a new lease, and then revokes the key's previous lease. Compared with renewing one lease,
//! this ensures that a failed put does not extend the key's life, and that concurrent puts cannot revoke the
//! lease of the put that wins.
//!
//! Any member can recognise such a lease by its ID, without stored state: the low 24 bits are random, and the
//! rest is a hash of those bits and the key.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use sha2::{Digest, Sha256};

use super::problem::Result;
use super::session::Session;

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
const RANDOM_BITS_MASK: i64 = (1 << 24) - 1;

/// Derives a lease ID from `key` and the low bits of `seed`.
fn derive_lease_id(key: &[u8], seed: i64) -> i64 {
    let random = seed & RANDOM_BITS_MASK;
    let digest = Sha256::new_with_prefix(random.to_be_bytes()).chain_update(key).finalize();
    let hash = i64::from_be_bytes(std::array::from_fn(|index| digest[index]));
    (hash & i64::MAX & !RANDOM_BITS_MASK) | random
}

/// Grants a lease for one put of `key`.
///
/// A lease that has used up a third of its TTL on the way is replaced, once. The client may have renewed the
/// key elsewhere meanwhile, and the put would cut that renewal short.
pub(super) async fn grant(
    session: &mut Session,
    key: &[u8],
    ttl: i64,
) -> Result<LeaseGrantResponse> {
    let start = Instant::now();
    let lease = grant_with_derived_id(session, key, ttl).await?;
    if start.elapsed() < Duration::from_secs(lease.ttl.unsigned_abs()) / 3 {
        return Ok(lease);
    }
    release(session, lease.id).await;
    grant_with_derived_id(session, key, ttl).await
}

async fn grant_with_derived_id(
    session: &mut Session,
    key: &[u8],
    ttl: i64,
) -> Result<LeaseGrantResponse> {
    loop {
        let request = LeaseGrantRequest { ttl, id: derive_lease_id(key, rand::random()) };
        match session.call_unary(GRANT, &request).await {
            Err(problem) if problem.is(WireError::LeaseAlreadyExists) => {}
            outcome => return outcome,
        }
    }
}

/// Revokes the lease that `key` had before `revision`, if `?ttl` created it.
pub(super) async fn release_replaced(session: &mut Session, key: &Bytes, revision: i64) {
    match session.member.lease_at(key.clone(), revision - 1).await {
        Ok(id) if id == derive_lease_id(key, id) => release(session, id).await,
        Ok(_) => {}
        Err(status) => {
            tracing::debug!(%status, "cannot find the lease of a replaced value to revoke it; the lease \
                will expire by itself")
        }
    }
}

/// Revokes a lease, unless a client has attached a key to it. A failure does not change the response to the
/// write, because the lease expires by itself.
pub(super) async fn release(session: &mut Session, id: i64) {
    if let Err(problem) = revoke_if_empty(session, id).await {
        tracing::debug!(id, ?problem, "cannot revoke an unused lease; it will expire");
    }
}

async fn revoke_if_empty(session: &mut Session, id: i64) -> Result<()> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let lease: LeaseTimeToLiveResponse = session.call_unary(TIME_TO_LIVE, &request).await?;
    if lease.ttl >= 0 && lease.keys.is_empty() {
        session.call(REVOKE, &LeaseRevokeRequest { id }).await?;
    }
    Ok(())
}
