//! Decides if a long watch response is sent in pieces or joined, and reserves its memory accordingly.
//!
//! Many JSON clients parse each HTTP chunk on its own, and a WebSocket message must begin with its length.
//! For them, one reservation covers the whole response and replaces those of its pieces. Watchers that held
//! some pieces while they waited for more would block each other forever.
//!
//! A client that keeps reading a line is never closed, however long that takes. Lines and their pieces
//! therefore have their own [`Purpose`], so that they delay only other JSON clients.

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use kvd_api::wire::WatchResponse;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{OVERDRAWN_RESERVATION_MAX, Purpose, Reservation};
use kvd_member::limits;
use prost::Message;

use super::long::{Payload, Pieces};
use crate::error::Result;
use crate::services::call::Call;

/// Returns the memory that `bytes` of events need until they have been sent.
pub(crate) fn memory_for(call: &Call, bytes: u64) -> u64 {
    if call.peer.gateway { bytes * limits::JSON_RESPONSE_FACTOR } else { bytes }
}

/// Returns the purpose for which the events of `call` reserve their memory.
pub(crate) fn purpose_for(call: &Call) -> Purpose {
    if call.peer.gateway { Purpose::Line } else { Purpose::Events }
}

/// Says where the memory for a response's pieces comes from.
#[derive(Clone, Copy)]
pub(crate) enum PieceMemory {
    /// Each piece waits for a reservation.
    Separate,
    /// The reservation for the whole response covers them.
    Covered,
}

impl PieceMemory {
    /// Waits until there is memory for a piece of `bytes`.
    pub(crate) async fn reserve(
        self,
        call: &Call,
        client: ClientId,
        bytes: usize,
    ) -> Option<Reservation> {
        let memory = memory_for(call, bytes as u64);
        match self {
            PieceMemory::Separate => {
                Some(call.member.budget.reserve_eventually(client, purpose_for(call), memory).await)
            }
            PieceMemory::Covered => None,
        }
    }
}

/// Builds a response with the fields of `empty` and the `bytes` of events that `encode` produces. A joined
/// response is a single piece. Fails if the response is too long for gRPC.
pub(crate) fn watch_response<S>(
    call: &Call,
    client: ClientId,
    empty: &WatchResponse,
    bytes: u64,
    encode: impl FnOnce(PieceMemory) -> S + Send + 'static,
) -> Result<Payload<WatchResponse>>
where
    S: Stream<Item = Result<Bytes>> + Send + 'static,
{
    let head = Bytes::from(empty.encode_to_vec());
    let length = head.len() as u64 + bytes;
    let head = stream::iter([Ok(head)]);
    if length > call.peer.joined_bytes_max as u64 {
        let pieces = head.chain(encode(PieceMemory::Separate));
        return Pieces::new(length, pieces, None).map(Payload::Long);
    }
    let call = call.clone();
    let pieces = async move {
        let Some(reservation) = reserve_whole(&call, client, length).await else {
            return head.chain(encode(PieceMemory::Separate)).boxed();
        };
        let pieces = head.chain(encode(PieceMemory::Covered));
        let whole = async move { Pieces::new(length, pieces, Some(reservation))?.whole().await };
        stream::once(whole).boxed()
    };
    Pieces::new(length, stream::once(pieces).flatten(), None).map(Payload::Long)
}

/// Returns `None` if the member has no memory to join a response of this length.
pub(crate) async fn reserve_whole(
    call: &Call,
    client: ClientId,
    length: u64,
) -> Option<Reservation> {
    let budget = &call.member.budget;
    let memory = memory_for(call, length);
    if memory <= OVERDRAWN_RESERVATION_MAX {
        return Some(budget.reserve_eventually(client, purpose_for(call), memory).await);
    }
    // So much may never be free, so this wait needs a limit.
    let purpose = if call.peer.gateway { Purpose::LongLine } else { Purpose::List };
    budget.reserve_if_possible(client, purpose, memory).await.ok()
}
