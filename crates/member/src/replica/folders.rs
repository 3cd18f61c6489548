//! Counts keys by folder for clients.

mod level;

use kvd_api::folders::{FolderQuery, Folders};
use kvd_state::apply::v2;
use kvd_state::error::Result;

use super::context::MemberContext;
use super::off_thread::read_off_thread;
use super::upstream::Freshness;
use crate::admission::ClientId;

/// Counts keys by folder. It includes everything that was acknowledged before the call. The caller checks the
/// permission.
///
/// Errors: those of [`MemberContext::wait_readable`] and [`kvd_mvcc::Store::folders`].
pub async fn folders(
    member: &MemberContext,
    client: ClientId,
    mut query: FolderQuery,
) -> Result<Folders> {
    member.wait_readable(Freshness::Linearizable).await?;
    if !member.config.v2_keys_visible {
        v2::hide(&query.key, &mut query.range_end);
    }
    read_off_thread(&member.store, client, move |store| {
        Ok(store.folders(&query)?)
    })
    .await
}
