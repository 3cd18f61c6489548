//! Members of the cluster.
//!
//! Source: etcd `Cluster` service; `client/v3/cluster.go`.

use kvd_api::pb::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};

use crate::client::Client;
use crate::error::Result;
use crate::retry::Rule;

impl Client {
    /// Lists the members. If `linearizable` is false, the member answers from its own state, which
    /// may be outdated.
    pub async fn member_list(&self, linearizable: bool) -> Result<MemberListResponse> {
        let request = MemberListRequest { linearizable };
        self.call(Rule::Repeatable, "/etcdserverpb.Cluster/MemberList", request).await
    }

    /// Adds a member that listens for its peers at `peer_urls`. A learner has no vote until it is
    /// promoted.
    pub async fn member_add(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<MemberAddResponse> {
        let request = MemberAddRequest { peer_ur_ls: peer_urls, is_learner };
        self.call(Rule::AtMostOnce, "/etcdserverpb.Cluster/MemberAdd", request).await
    }

    /// Removes a member. Its ID is never used again.
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse> {
        let request = MemberRemoveRequest { id };
        self.call(Rule::AtMostOnce, "/etcdserverpb.Cluster/MemberRemove", request).await
    }

    /// Changes the URLs at which a member listens for its peers.
    pub async fn member_update(
        &self,
        id: u64,
        peer_urls: Vec<String>,
    ) -> Result<MemberUpdateResponse> {
        let request = MemberUpdateRequest { id, peer_ur_ls: peer_urls };
        self.call(Rule::AtMostOnce, "/etcdserverpb.Cluster/MemberUpdate", request).await
    }

    /// Gives a vote to a learner that has caught up.
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse> {
        let request = MemberPromoteRequest { id };
        self.call(Rule::AtMostOnce, "/etcdserverpb.Cluster/MemberPromote", request).await
    }
}
