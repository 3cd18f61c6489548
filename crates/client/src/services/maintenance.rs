//! The state of one member, alarms, defragmentation, leadership, downgrades and snapshots.
//!
//! Source: etcd `Maintenance` service; `client/v3/maintenance.go`.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::downgrade_request::DowngradeAction;
use kvd_api::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use tonic::Streaming;

use crate::client::Client;
use crate::error::Result;
use crate::retry::{Rule, stream_failed};

impl Client {
    /// Returns the state of the member behind `endpoint`, which need not be an endpoint of this
    /// client.
    pub async fn status(&self, endpoint: &str) -> Result<StatusResponse> {
        self.only(endpoint)?.any_status().await
    }

    /// Returns the state of any member that answers. Unlike [`Client::status`], it makes no new connection.
    pub async fn any_status(&self) -> Result<StatusResponse> {
        self.call(Rule::Repeatable, "/etcdserverpb.Maintenance/Status", StatusRequest {}).await
    }

    /// Returns the hash of the history up to `revision` at the member behind `endpoint`. 0 means
    /// the current revision. Members with the same history have the same hash.
    pub async fn hash_kv(&self, endpoint: &str, revision: i64) -> Result<HashKvResponse> {
        self.only(endpoint)?
            .call(Rule::Repeatable, "/etcdserverpb.Maintenance/HashKV", HashKvRequest { revision })
            .await
    }

    /// Returns the alarms that are raised.
    pub async fn alarm_list(&self) -> Result<AlarmResponse> {
        let request = AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
        self.alarm(Rule::Repeatable, request).await
    }

    /// Raises one alarm. The member that answers has applied it.
    pub async fn alarm_raise(&self, alarm: &AlarmMember) -> Result<AlarmResponse> {
        let request = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        self.alarm(Rule::AtMostOnce, request).await
    }

    /// Clears one alarm.
    pub async fn alarm_disarm(&self, alarm: &AlarmMember) -> Result<AlarmResponse> {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        self.alarm(Rule::AtMostOnce, request).await
    }

    /// Clears all alarms and returns them. As in etcd's client, the response has no header.
    pub async fn alarm_disarm_all(&self) -> Result<AlarmResponse> {
        let mut cleared = AlarmResponse::default();
        for alarm in self.alarm_list().await?.alarms {
            cleared.alarms.extend(self.alarm_disarm(&alarm).await?.alarms);
        }
        Ok(cleared)
    }

    async fn alarm(&self, rule: Rule, request: AlarmRequest) -> Result<AlarmResponse> {
        self.call(rule, "/etcdserverpb.Maintenance/Alarm", request).await
    }

    /// Makes the member behind `endpoint` return free space to its file system.
    pub async fn defragment(&self, endpoint: &str) -> Result<DefragmentResponse> {
        self.only(endpoint)?
            .call(Rule::AtMostOnce, "/etcdserverpb.Maintenance/Defragment", DefragmentRequest {})
            .await
    }

    /// Hands leadership to the member `target_id`. Only the leader can do so: see [`Client::only`].
    pub async fn move_leader(&self, target_id: u64) -> Result<MoveLeaderResponse> {
        let request = MoveLeaderRequest { target_id };
        self.call(Rule::AtMostOnce, "/etcdserverpb.Maintenance/MoveLeader", request).await
    }

    /// Checks, begins or ends a downgrade to `version`, written `X.Y`.
    pub async fn downgrade(
        &self,
        action: DowngradeAction,
        version: &str,
    ) -> Result<DowngradeResponse> {
        let request = DowngradeRequest { action: action.into(), version: version.to_owned() };
        let rule = match action {
            DowngradeAction::Validate => Rule::Repeatable,
            DowngradeAction::Enable | DowngradeAction::Cancel => Rule::AtMostOnce,
        };
        self.call(rule, "/etcdserverpb.Maintenance/Downgrade", request).await
    }

    /// Begins to fetch the store of a member. Only connecting has a time limit.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let mut stream = self
            .streaming(SnapshotRequest {}, |channel, request| {
                let mut stub = self.maintenance_stub(channel);
                async move { stub.snapshot(request).await }
            })
            .await?;
        let first = stream
            .message()
            .await
            .map_err(|status| stream_failed(&status, &self.endpoint_list()))?;
        Ok(Snapshot {
            client: self.clone(),
            stream,
            version: first.as_ref().map(|one| one.version.clone()).unwrap_or_default(),
            size: first.as_ref().map_or(0, size),
            first,
        })
    }
}

fn size(response: &SnapshotResponse) -> u64 {
    response.remaining_bytes.saturating_add(response.blob.len() as u64)
}

/// A snapshot that is being fetched: a file of etcd, followed by its SHA-256.
#[derive(Debug)]
#[must_use = "a snapshot is downloaded only as its chunks are read"]
pub struct Snapshot {
    client: Client,
    stream: Streaming<SnapshotResponse>,
    first: Option<SnapshotResponse>,
    version: String,
    size: u64,
}

impl Snapshot {
    /// Returns the version of the server's storage. It is empty if the server does not send it.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Returns the size in bytes that the server announced. The hash may come on top.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next piece. Returns `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first.blob));
        }
        let next = self
            .stream
            .message()
            .await
            .map_err(|status| stream_failed(&status, &self.client.endpoint_list()))?;
        Ok(next.map(|piece| piece.blob))
    }
}
