//! Sends this member's store to a member that repairs its own.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kvd_api::pb::kvdpeerpb::{FetchStoreReply, FetchStoreRequest};
use tonic::Status;

use crate::datadir::origin;
use crate::error::{Error, Result};
use crate::replica::context::MemberContext;
use crate::replica::off_thread::off_thread;
use crate::state::apply;

/// The answer to a request for the store.
pub(crate) type Chunks = BoxStream<'static, Result<FetchStoreReply, Status>>;

/// Returns a snapshot of the store. Reading it checks it, and damage ends the stream early.
///
/// Errors: [`Error::Refused`] if the store is of no use to the sender; faults of this member.
pub(crate) async fn send(
    member: &Arc<MemberContext>,
    request: FetchStoreRequest,
) -> Result<Chunks> {
    if request.cluster_id == member.cluster_id && apply::is_removed(&member.store, request.from) {
        let reply = FetchStoreReply {
            is_removed: true,
            ..FetchStoreReply::default()
        };
        return Ok(stream::iter([Ok(reply)]).boxed());
    }
    if let Some(reason) = refusal(member, &request)? {
        return Err(Error::Refused(reason.to_owned()));
    }
    let turn = member.scans.snapshots.turn().await;
    let reader = off_thread(&member.store, |store| Ok(store.snapshot()?)).await?;
    tracing::info!(
        to = format!("{:x}", request.from),
        "sending the store to a member that repairs its own"
    );
    let state = (member.store.clone(), reader, turn);
    let chunks = stream::try_unfold(state, |(store, mut reader, turn)| async move {
        let read = off_thread(&store, move |_| Ok((reader.next_chunk()?, reader)));
        let (chunk, reader) = read.await?;
        let reply = chunk.map(|chunk| FetchStoreReply {
            chunk,
            is_removed: false,
        });
        Ok(reply.map(|reply| (reply, (store, reader, turn))))
    });
    Ok(chunks.boxed())
}

fn refusal(member: &MemberContext, request: &FetchStoreRequest) -> Result<Option<&'static str>> {
    let origins = origin::read(&member.config.member_dir())?.zip(request.origin);
    let is_member = request.cluster_id == member.cluster_id
        && request.from != member.member_id
        && apply::member(&member.store, request.from)?.is_some();
    Ok(
        if !is_member || origins.is_some_and(|(own, other)| own != other) {
            Some("it does not know this member, or belongs to another cluster")
        } else if member.store.failure().is_some() {
            Some("its own store has failed")
        } else if *member.is_tied.borrow() {
            Some("its data differs from that of other members")
        } else if member.applied_index() < request.purged_index {
            Some("it is too far behind")
        } else {
            None
        },
    )
}
