//! Sends this member's store, or single records, to a member that repairs its own.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kvd_api::pb::kvdpeerpb::records_server::{Records, RecordsServer};
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_api::pb::kvdpeerpb::{
    FetchRecordsReply, FetchRecordsRequest, FetchStoreReply, FetchStoreRequest,
};
use kvd_base::ids::{LogIndex, MemberId};
use kvd_mvcc::{RevKey, SEGMENT_BYTES_MAX, Store, Summary};
use kvd_raft::Provenance;
use kvd_state::apply;
use kvd_state::datadir::origin;
use kvd_state::error::{Error, Result};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use crate::replica::context::MemberContext;
use crate::replica::off_thread::{blocking, off_thread};

const STRANGER: &str = "it does not know this member, or belongs to another cluster";
pub(super) const OTHER_HISTORY: &str =
    "a restore or --force-new-cluster separates its data from this member's";

pub type Chunks = BoxStream<'static, Result<FetchStoreReply, Status>>;

/// Streams a snapshot of the store. Every record is verified as it is read, and damage aborts the stream.
///
/// Fails with [`Error::Refused`] if the requester must not use this store. Also fails if the store cannot be
/// read.
pub async fn send(member: &Arc<MemberContext>, request: FetchStoreRequest) -> Result<Chunks> {
    let supplier = Some(member.member_id.0);
    let ours = Provenance {
        origin: origin::read(&member.config.member_dir())?,
        incarnation: apply::incarnation(&member.store, member.member_id),
    };
    // The order is that of Raft's own check of a sender.
    if request.cluster_id == member.cluster_id
        && !ours.has_other_restore(&requester(&request))
        && apply::is_removed(&member.store, MemberId(request.from))
    {
        let reply = FetchStoreReply { is_removed: true, supplier, ..FetchStoreReply::default() };
        return Ok(stream::iter([Ok(reply)]).boxed());
    }
    if let Some(reason) = refusal(member, &ours, &request)? {
        return Err(Error::Refused(reason.to_owned()));
    }
    let size_hint = member.store.size_in_use();
    let to = MemberId(request.from);
    let id = request.transfer_id;
    if request.resumes_at.is_none() {
        let wanted = kvd_raft::repair::room_for(size_hint);
        if request.free_bytes.is_some_and(|free| free < wanted) {
            let reply =
                FetchStoreReply { wanted_bytes: Some(wanted), ..FetchStoreReply::default() };
            return Ok(stream::iter([Ok(reply)]).boxed());
        }
        let reader = off_thread(&member.store, |store| Ok(store.snapshot()?)).await?;
        tracing::info!(
            to = format!("{to:x}"),
            "sending the store to a member that is being repaired"
        );
        member.node.offer_snapshot(to, id, Box::new(apply::Snapshot(reader)));
    }
    let parts = member.node.offered_parts(to, id, request.resumes_at.unwrap_or(0));
    let chunks = stream::try_unfold(parts.ok_or_else(ended)?, move |mut parts| async move {
        let Part::Chunk(chunk) = parts.recv().await.ok_or_else(ended)? else {
            return Ok(None);
        };
        let size_hint = Some(size_hint);
        let reply = FetchStoreReply { chunk, size_hint, supplier, ..FetchStoreReply::default() };
        Ok(Some((reply, parts)))
    });
    Ok(chunks.boxed())
}

fn ended() -> Error {
    Error::Refused("it has aborted the transfer".to_owned())
}

/// Returns the provenance of the damaged store.
pub(super) fn requester(request: &FetchStoreRequest) -> Provenance {
    Provenance { origin: request.origin, incarnation: request.incarnation }
}

fn refusal(
    member: &MemberContext,
    ours: &Provenance,
    request: &FetchStoreRequest,
) -> Result<Option<&'static str>> {
    let is_member = request.cluster_id == member.cluster_id
        && MemberId(request.from) != member.member_id
        && apply::member(&member.store, MemberId(request.from))?.is_some();
    Ok(if !is_member {
        Some(STRANGER)
    } else if ours.differs_from(&requester(request)) {
        Some(OTHER_HISTORY)
    } else if member.store.failure().is_some() {
        Some("its own store has failed")
    } else if *member.tie.is_on.borrow() {
        Some("its data differs from that of other members")
    } else if member.raft.applied_index() < LogIndex(request.purged_index) {
        Some("its store is too far behind to be used for this repair")
    } else {
        None
    })
}

/// Where this member reads the records that a peer asks for.
#[derive(Clone)]
pub enum RecordSource {
    Store(Store),
    /// The directory of a store that cannot be opened, because it is waiting for its own repair.
    Files(PathBuf),
}

impl RecordSource {
    fn read(&self, from: MemberId, wanted: &[Summary]) -> Result<BTreeMap<Summary, Bytes>> {
        match self {
            RecordSource::Files(dir) => Ok(kvd_mvcc::search_records(dir, wanted)?),
            RecordSource::Store(store) if apply::is_removed(store, from) => {
                Err(Error::Refused(STRANGER.to_owned()))
            }
            RecordSource::Store(store) => {
                Ok(wanted.iter().filter_map(|it| Some((*it, store.supply_record(*it)?))).collect())
            }
        }
    }
}

/// Supplies single records to peers. A request includes each record's checksum, which rules out a wrong copy.
pub struct RecordsService {
    cluster_id: u64,
    source: RecordSource,
    /// Allows one request at a time, because a search can load a whole segment into memory.
    search_lock: Arc<Mutex<()>>,
}

impl RecordsService {
    pub fn server(cluster_id: u64, source: RecordSource) -> RecordsServer<RecordsService> {
        RecordsServer::new(RecordsService { cluster_id, source, search_lock: Arc::default() })
    }
}

#[tonic::async_trait]
impl Records for RecordsService {
    async fn fetch(
        &self,
        request: Request<FetchRecordsRequest>,
    ) -> Result<Response<FetchRecordsReply>, Status> {
        let FetchRecordsRequest { cluster_id, from, records } = request.into_inner();
        if cluster_id != self.cluster_id {
            return Err(Error::Refused(STRANGER.to_owned()).into());
        }
        if records.iter().map(|it| u64::from(it.length)).sum::<u64>() > SEGMENT_BYTES_MAX {
            return Err(Error::Invalid(
                "the requested records are too large: fetch the whole store".to_owned(),
            )
            .into());
        }
        let mut wanted = Vec::new();
        for record in records {
            let key = RevKey::decode(&record.revision_key)
                .map_err(|error| Error::Invalid(error.to_string()))?;
            wanted.push(Summary { key, crc: record.crc, length: record.length });
        }
        let source = self.source.clone();
        let guard = Arc::clone(&self.search_lock).lock_owned().await;
        let pairs = blocking(move || {
            let _guard = guard;
            let mut intact = source.read(MemberId(from), &wanted)?;
            Ok((0..)
                .zip(wanted)
                .filter_map(|(position, it)| Some((position, intact.remove(&it)?)))
                .collect())
        })
        .await?;
        Ok(Response::new(FetchRecordsReply { pairs }))
    }
}
