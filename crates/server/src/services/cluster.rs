//! etcd's Cluster service. The work is in [`kvd_member::cluster::members`].

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use kvd_base::ids::MemberId;
use kvd_member::cluster::members::change::{added, change};
use kvd_raft::Change;
use kvd_state::apply;

use super::call::Call;
use crate::error::Result;
use crate::urls;

/// Makes the header of a reply. As in etcd, it has no revision.
fn header(call: &Call) -> Option<ResponseHeader> {
    Some(call.member.header(0))
}

pub(crate) async fn list(call: Call, request: MemberListRequest) -> Result<MemberListResponse> {
    if request.linearizable {
        call.member.read_barrier().await?;
    }
    Ok(MemberListResponse { header: header(&call), members: apply::members(&call.member.store)? })
}

pub(crate) async fn add(call: Call, request: MemberAddRequest) -> Result<MemberAddResponse> {
    let urls = urls::canonical(&request.peer_ur_ls).map_err(|error| {
        tracing::debug!(%error, "refused to add a member with invalid peer URLs");
        WireError::MemberBadUrls
    })?;
    let member = added(urls, !request.is_learner);
    let members = change(&call.member, Change::Add(member.clone())).await?;
    Ok(MemberAddResponse {
        header: header(&call),
        member: Some(Member {
            id: member.id.0,
            peer_ur_ls: member.peer_urls,
            is_learner: !member.voter,
            ..Member::default()
        }),
        members,
    })
}

pub(crate) async fn remove(
    call: Call,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse> {
    let members = change(&call.member, Change::Remove(MemberId(request.id))).await?;
    Ok(MemberRemoveResponse { header: header(&call), members })
}

pub(crate) async fn update(
    call: Call,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse> {
    let update = Change::Update { id: MemberId(request.id), peer_urls: request.peer_ur_ls };
    let members = change(&call.member, update).await?;
    Ok(MemberUpdateResponse { header: header(&call), members })
}

pub(crate) async fn promote(
    call: Call,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse> {
    let members = change(&call.member, Change::Promote(MemberId(request.id))).await?;
    Ok(MemberPromoteResponse { header: header(&call), members })
}
