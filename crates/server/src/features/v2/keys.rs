//! Writes, reads and statistics of the v2 tree.

use std::sync::Arc;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::v2_reply::Outcome;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Reply, V2Request, command};
use kvd_base::clock::unix_time;
use kvd_base::ids::{LogIndex, Term};
use kvd_member::admission::ClientId;
use kvd_member::limits;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{RangeOptions, Store};
use kvd_state::apply::v2::{self, Refusal};
use kvd_state::apply::{Applied, Pinned, Reply};
use kvd_state::auth::Caller;
use kvd_telemetry::metrics::v2::OperationKind;

use super::watch::{self, Watch, WatchParams};
use crate::error::{Error, Result};

/// How many times a read starts over at a newer revision because a compaction overtook it.
const PINS_MAX: usize = 8;
const ROOT: &str = "root";
/// etcd's v2 error code `EcodeInvalidField`.
const INVALID_FIELD: u32 = 209;

/// Serves the v2 API's key tree from one member, for the gateway.
#[derive(Clone)]
pub struct V2Keys {
    member: Arc<MemberContext>,
}

impl V2Keys {
    pub fn new(member: Arc<MemberContext>) -> V2Keys {
        V2Keys { member }
    }

    /// Fails with [`WireError::CorruptCluster`] while the members' data differs and no version has a
    /// majority. The v3 RPCs for keys have the same check.
    pub fn admit(&self) -> Result<()> {
        Ok(self.member.tie.check()?)
    }

    /// Replicates a change and returns its reply, which may be a v2 error. Fills in the request's wall time
    /// and lease ID first, so that applying it is deterministic.
    ///
    /// `as_root` means that the client has logged in as root. While auth is enabled, only root may
    /// use the v2 API, and applying the request checks that.
    ///
    /// Fails like [`MemberContext::submit`].
    pub async fn write(
        &self,
        client: ClientId,
        mut request: V2Request,
        as_root: bool,
    ) -> Result<V2Reply> {
        let caller = as_root.then(|| Caller::new(ROOT.into(), self.member.auth.view().revision()));
        request.path = v2::clean(&request.path);
        if v2::depth(&request.path) > v2::DEPTH_MAX {
            return Ok(self.too_deep());
        }
        request.now = now();
        if let Some(ttl) = &mut request.ttl {
            // The expiry in nanoseconds must fit into 64 bits.
            let most = (i64::MAX - request.now) / 1_000_000_000;
            *ttl = (*ttl).clamp(0, most);
        }
        loop {
            if request.ttl.is_some() {
                request.lease = self.member.new_lease_id();
            }
            match self
                .member
                .submit(client, caller.clone(), command::Request::V2(request.clone()))
                .await
            {
                Ok(Reply { applied: Applied::V2(reply), .. }) => return Ok(reply),
                Ok(other) => {
                    return Err(Error::Internal(format!(
                        "unexpected result for a v2 request: {other:?}"
                    )));
                }
                Err(Error::Wire(WireError::LeaseAlreadyExists)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the size of the node at `path` in bytes, or 0 if there is none. Reads only the index.
    pub fn node_bytes(&self, path: &[u8]) -> u64 {
        let key = v2::node_key(&v2::clean(path));
        let options = RangeOptions::default();
        let weight = self.member.store.weigh(&key, &[], &options, limits::INLINE_RANGE_KEYS);
        weight.map_or(0, |weight| weight.size.bytes)
    }

    fn too_deep(&self) -> V2Reply {
        let most = v2::DEPTH_MAX;
        V2Reply {
            outcome: Some(Outcome::Error(V2Error {
                code: INVALID_FIELD,
                cause: format!("kvd: a v2 key path may be at most {most} levels deep").into(),
            })),
            index: 0,
        }
    }

    /// Reads a node, linearizably if `quorum` is set, and otherwise from this member's state. Fails if the
    /// read barrier fails or the store cannot be read.
    pub async fn get(
        &self,
        client: ClientId,
        path: &[u8],
        recursive: bool,
        quorum: bool,
    ) -> Result<V2Reply> {
        let path = v2::clean(path);
        if quorum {
            if self.member.raft.is_learner() {
                return Err(WireError::NotSupportedForLearner.into());
            }
            self.member.read_barrier().await?;
        }
        // Read on another thread, because a directory may contain very many nodes.
        let reply =
            read_off_thread(&self.member.store, client, move |store| read(store, &path, recursive))
                .await?;
        let is_found = matches!(reply.outcome, Some(Outcome::Event(_)));
        self.member.metrics.v2.count_operation(OperationKind::Get, is_found);
        Ok(reply)
    }

    /// Starts a watch, and returns it with the current v2 index. The inner error means that the requested
    /// events are no longer in the history. Fails if the store cannot be read.
    pub async fn watch(&self, params: WatchParams) -> Result<(Result<Watch, V2Error>, u64)> {
        watch::start(Arc::clone(&self.member), params).await
    }

    /// Returns the committed log index and the term, for the headers of a reply.
    pub fn raft(&self) -> (LogIndex, Term) {
        let status = self.member.status();
        (status.commit_index, status.term)
    }

    /// Returns the JSON body of `/v2/stats/store`.
    pub fn store_stats(&self) -> String {
        self.member.metrics.v2.store_stats_json()
    }

    /// Returns the JSON body of `/v2/stats/self`.
    pub fn self_stats(&self) -> String {
        let member = &self.member;
        member.metrics.v2.self_stats_json(member.member_id, &member.config.name, &member.status())
    }

    /// Returns the JSON body of `/v2/stats/leader`, or `None` if this member is not the leader.
    pub fn leader_stats(&self) -> Option<String> {
        let id = self.member.member_id;
        self.member.raft.is_leader().then(|| self.member.metrics.v2.leader_stats_json(id))
    }
}

fn read(store: &Store, path: &Bytes, recursive: bool) -> Result<V2Reply> {
    let mut pins = 1;
    loop {
        let pinned = Pinned::new(store);
        let outcome = match v2::get(&pinned, path, recursive, now()) {
            Ok(event) => Outcome::Event(event),
            Err(Refusal::Refused(error)) => Outcome::Error(error),
            Err(Refusal::Store(kvd_mvcc::Error::Compacted { .. })) if pins < PINS_MAX => {
                pins += 1;
                continue;
            }
            Err(Refusal::Store(error)) => return Err(error.into()),
        };
        return Ok(V2Reply {
            outcome: Some(outcome),
            index: u64::try_from(pinned.revision()).unwrap_or(0),
        });
    }
}

/// Returns the wall time in nanoseconds since 1970.
fn now() -> i64 {
    i64::try_from(unix_time().as_nanos()).unwrap_or(i64::MAX)
}
