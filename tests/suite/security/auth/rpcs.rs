//! Every RPC of the descriptors by every kind of caller. A new RPC without a row makes the test
//! fail.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, Bytes};
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::*;
use kvd_api::pb::kvdpb::{CountFoldersRequest, ListLevelRequest};
use kvd_api::pb::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use kvd_api::pb::v3lockpb::{LockRequest, UnlockRequest};
use kvd_api::wire::WatchResponse;
use kvd_tests::member::Member;
use kvd_tests::requests;
use kvd_tests::wait::DEADLINE;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Status};

use super::session::{Session, one_member};

/// The lease whose only key is the one of the exact permission.
const LEASE: i64 = 77;

/// The callers that an RPC admits.
#[derive(Clone, Copy, Debug, PartialEq)]
enum May {
    /// Anyone, even with a bad token.
    Open,
    /// Anyone, except with a bad token.
    Anyone,
    /// Every user.
    User,
    /// Users who may read and write the key `k` and the keys below `k/`.
    Keys,
    /// Root.
    Admin,
}

/// A codec that passes messages on unchanged.
#[derive(Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Returns a request for an RPC.
pub fn request(rpc: &str) -> Vec<u8> {
    row(rpc).map(|(_, message)| message).unwrap_or_default()
}

/// Returns the row of an RPC: the callers that it admits, and a request.
fn row(rpc: &str) -> Option<(May, Vec<u8>)> {
    let (service, method) = rpc.split_once('/')?;
    let (_, service) = service.rsplit_once('.')?;
    match service {
        "KV" => kv_row(method),
        "Watch" | "Lease" => stream_or_lease_row(method),
        "Cluster" | "Maintenance" => admin_row(method),
        "Auth" => auth_row(method),
        "Lock" | "Election" => lock_row(method),
        "Operations" => operations_row(method),
        "Health" => matches!(method, "Check" | "List" | "Watch").then(|| (May::Open, Vec::new())),
        _ => None,
    }
}

fn operations_row(method: &str) -> Option<(May, Vec<u8>)> {
    Some(match method {
        "Times" | "Metrics" | "Conditions" | "Inspect" | "Backup" | "Upgrade" | "View"
        | "ListQuotas" => (May::User, Vec::new()),
        "CountFolders" => {
            let count = CountFoldersRequest { prefix: bytes("k/"), ..Default::default() };
            (May::Keys, count.encode_to_vec())
        }
        "ListLevel" => {
            let list = ListLevelRequest {
                prefix: bytes("k/"),
                separator: bytes("/"),
                ..Default::default()
            };
            (May::Keys, list.encode_to_vec())
        }
        "Busiest" | "Relay" | "BackupNow" | "VerifyBackup" | "Follow" | "CheckFollow"
        | "TakeOver" | "GiveBack" | "FinishFollow" | "SetQuota" | "DeleteQuota"
        | "SetRateLimit" | "DeleteRateLimit" | "ListRateLimits" | "FinalizeUpgrade" => {
            (May::Admin, Vec::new())
        }
        _ => return None,
    })
}

fn kv_row(method: &str) -> Option<(May, Vec<u8>)> {
    let range = requests::get("k");
    let put = PutRequest {
        key: bytes("k"),
        value: bytes("v"),
        prev_kv: true,
        lease: LEASE,
        ..PutRequest::default()
    };
    let delete = DeleteRangeRequest { key: bytes("k"), ..DeleteRangeRequest::default() };
    Some(match method {
        "Range" | "RangeStream" => (May::Keys, range.encode_to_vec()),
        "Put" => (May::Keys, put.encode_to_vec()),
        "DeleteRange" => (May::Keys, delete.encode_to_vec()),
        "Txn" => {
            let put = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
            let txn = TxnRequest { success: vec![put], ..TxnRequest::default() };
            (May::Keys, txn.encode_to_vec())
        }
        "Compact" => (May::Admin, CompactionRequest::default().encode_to_vec()),
        _ => return None,
    })
}

fn stream_or_lease_row(method: &str) -> Option<(May, Vec<u8>)> {
    Some(match method {
        "Watch" => {
            let create = WatchCreateRequest { key: bytes("k"), ..WatchCreateRequest::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            (May::Keys, request.encode_to_vec())
        }
        "LeaseGrant" => {
            let grant = LeaseGrantRequest { ttl: 60, id: 0 };
            (May::User, grant.encode_to_vec())
        }
        "LeaseRevoke" => (May::Keys, LeaseRevokeRequest { id: LEASE }.encode_to_vec()),
        "LeaseKeepAlive" => (May::Keys, LeaseKeepAliveRequest { id: LEASE }.encode_to_vec()),
        "LeaseTimeToLive" => {
            let ask = LeaseTimeToLiveRequest { id: LEASE, keys: true };
            (May::Keys, ask.encode_to_vec())
        }
        "LeaseLeases" => (May::Keys, Vec::new()),
        _ => return None,
    })
}

fn admin_row(method: &str) -> Option<(May, Vec<u8>)> {
    Some(match method {
        "MemberList" | "Status" => (May::User, Vec::new()),
        // This lists the alarms. Another test raises and clears them.
        "Alarm" => (May::User, Vec::new()),
        // These requests are invalid, so they fail even for root.
        "MemberAdd" => {
            let add = MemberAddRequest {
                peer_ur_ls: vec!["nonsense".into()],
                ..MemberAddRequest::default()
            };
            (May::Admin, add.encode_to_vec())
        }
        "MemberRemove" => (May::Admin, MemberRemoveRequest { id: 1 }.encode_to_vec()),
        "MemberUpdate" | "MemberPromote" => (May::Admin, vec![8, 1]),
        "MoveLeader" => (May::Admin, MoveLeaderRequest { target_id: 1 }.encode_to_vec()),
        "Downgrade" => {
            let validate =
                DowngradeRequest { version: "nonsense".into(), ..DowngradeRequest::default() };
            (May::Admin, validate.encode_to_vec())
        }
        "Defragment" | "Hash" | "HashKV" | "Snapshot" => (May::Admin, Vec::new()),
        _ => return None,
    })
}

fn auth_row(method: &str) -> Option<(May, Vec<u8>)> {
    // One field, with the name of an unknown user.
    let nobody = vec![10, 6, b'n', b'o', b'b', b'o', b'd', b'y'];
    Some(match method {
        "Authenticate" => (May::Open, nobody),
        "AuthStatus" => (May::Anyone, Vec::new()),
        "UserGet" => {
            let name = "exact".into();
            (May::Keys, AuthUserGetRequest { name }.encode_to_vec())
        }
        "RoleGet" => {
            let role = "exact".into();
            (May::Keys, AuthRoleGetRequest { role }.encode_to_vec())
        }
        "AuthEnable"
        | "AuthDisable"
        | "UserAdd"
        | "UserDelete"
        | "UserChangePassword"
        | "UserGrantRole"
        | "UserRevokeRole"
        | "RoleAdd"
        | "RoleDelete"
        | "RoleGrantPermission"
        | "RoleRevokePermission"
        | "UserList"
        | "RoleList" => (May::Admin, nobody),
        _ => return None,
    })
}

fn lock_row(method: &str) -> Option<(May, Vec<u8>)> {
    let leader = Some(LeaderKey { name: bytes("k"), key: bytes("k/1"), rev: 1, lease: LEASE });
    Some(match method {
        "Lock" => {
            let name = bytes("k");
            (May::Keys, LockRequest { name, lease: LEASE }.encode_to_vec())
        }
        "Unlock" => (May::Keys, UnlockRequest { key: bytes("k/1") }.encode_to_vec()),
        "Campaign" => {
            let campaign = CampaignRequest { name: bytes("k"), lease: LEASE, value: bytes("v") };
            (May::Keys, campaign.encode_to_vec())
        }
        "Proclaim" => {
            let value = bytes("v");
            (May::Keys, ProclaimRequest { leader, value }.encode_to_vec())
        }
        "Leader" | "Observe" => {
            let name = bytes("k");
            (May::Keys, LeaderRequest { name }.encode_to_vec())
        }
        "Resign" => (May::Keys, ResignRequest { leader }.encode_to_vec()),
        _ => return None,
    })
}

/// Calls an RPC with one message and returns the first answer.
pub async fn call(session: &Session, rpc: &str, message: Vec<u8>) -> Result<Bytes, Status> {
    let mut client = tonic::client::Grpc::new(session.channel.clone());
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = format!("/{rpc}")
        .try_into()
        .map_err(|error| Status::internal(format!("{rpc}: {error}")))?;
    // Streams stay open, because closing one could cancel the request.
    let message = Bytes::from(message);
    let messages = futures_util::stream::StreamExt::chain(
        futures_util::stream::iter([message]),
        futures_util::stream::pending(),
    );
    let is_stream = ["Watch/Watch", "LeaseKeepAlive"].iter().any(|stream| rpc.ends_with(stream));
    let answer = async {
        let mut answers = if is_stream {
            client.streaming(session.with(messages), path, Raw).await?.into_inner()
        } else {
            let once = futures_util::stream::StreamExt::take(messages, 1);
            client.streaming(session.with(once), path, Raw).await?.into_inner()
        };
        let first = answers.message().await?.unwrap_or_default();
        Ok(first)
    };
    if !["/Lock", "/Campaign", "/Observe"].iter().any(|method| rpc.ends_with(method)) {
        return tokio::time::timeout(DEADLINE, answer).await.expect("an answer in time");
    }
    // A call that waits for other clients has been admitted.
    match tokio::time::timeout(Duration::from_secs(3), answer).await {
        Ok(answer) => answer,
        Err(_) => Ok(Bytes::new()),
    }
}

/// Returns the reason for which auth refused a call, or `None` if the call was admitted.
async fn refusal(session: &Session, rpc: &str, message: Vec<u8>) -> Result<Option<String>> {
    const REFUSALS: [&str; 3] = [
        "etcdserver: user name is empty",
        "etcdserver: invalid auth token",
        "etcdserver: permission denied",
    ];
    let text = match call(session, rpc, message).await {
        Ok(answer) if rpc.ends_with("Watch/Watch") => WatchResponse::decode(answer)?.cancel_reason,
        Ok(_) => return Ok(None),
        Err(status) => status.message().to_owned(),
    };
    let refusal = REFUSALS.iter().find(|refusal| text.ends_with(**refusal));
    Ok(refusal.map(|refusal| (*refusal).to_owned()))
}

pub fn rpcs(descriptors: &[u8]) -> Result<BTreeSet<String>> {
    let files = FileDescriptorSet::decode(descriptors)?;
    let mut rpcs = BTreeSet::new();
    for file in &files.file {
        for service in &file.service {
            for method in &service.method {
                let package = file.package();
                let service = service.name();
                rpcs.insert(format!("{package}.{service}/{}", method.name()));
            }
        }
    }
    Ok(rpcs)
}

/// Restores the key and its lease after the earlier calls.
pub async fn restore(root: &Session) -> Result<()> {
    let grant = LeaseGrantRequest { ttl: 600, id: LEASE };
    match root.lease().lease_grant(root.with(grant)).await {
        Err(status) if status.code() != Code::FailedPrecondition => return Err(status.into()),
        _ => {}
    }
    let put = PutRequest { key: bytes("k"), lease: LEASE, ..PutRequest::default() };
    root.kv().put(root.with(put)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_admits_whom_it_should() -> Result<()> {
    let (cluster, root, plain) = one_member().await?;
    let member: &Member = &cluster.members[0];
    root.add_role("exact").await?;
    root.permit("exact", Type::Readwrite, "k", "").await?;
    root.permit("exact", Type::Readwrite, "k/", "k0").await?;
    root.add_user("exact", "exact").await?;
    let exact = Session::of(member, "exact").await?;
    let nobody = Session::anonymous(member).await?;
    let mut wrong = nobody.clone();
    wrong.token = Some("abcdefghijklmnop.1".into());

    let empty = Some("etcdserver: user name is empty");
    let invalid = Some("etcdserver: invalid auth token");
    let denied = Some("etcdserver: permission denied");
    let mut failures = Vec::new();
    let all = [kvd_api::ETCD_PROTO_DESCRIPTORS, kvd_api::HEALTH_AND_KVD_DESCRIPTORS].concat();
    // AuthDisable comes last.
    let (last, others): (Vec<_>, Vec<_>) =
        rpcs(&all)?.into_iter().partition(|rpc| rpc.ends_with("AuthDisable"));
    for rpc in others.iter().chain(&last) {
        let (may, message) = row(rpc).with_context(|| format!("{rpc} has no row in this test"))?;
        let expected = match may {
            May::Open => [None, None, None, None, None],
            May::Anyone => [None, invalid, None, None, None],
            May::User => [empty, invalid, None, None, None],
            May::Keys => [empty, invalid, denied, None, None],
            May::Admin => [empty, invalid, denied, denied, None],
        };
        let callers = [&nobody, &wrong, &plain, &exact, &root];
        let names = ["no token", "a wrong token", "no permission", "the permission", "root"];
        for ((caller, name), expected) in callers.iter().zip(names).zip(expected) {
            restore(&root).await?;
            let reason = refusal(caller, rpc, message.clone()).await?;
            if reason.as_deref() != expected {
                failures.push(format!("{rpc} with {name}: {reason:?}, not {expected:?}"));
            }
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
