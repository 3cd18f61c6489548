//! Requests while users and roles are being changed.

use anyhow::Result;
use futures_util::StreamExt;
use futures_util::stream::{iter, pending};
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    AuthRoleDeleteRequest, LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest,
    WatchRequest,
};
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_api::pb::v3lockpb::{LockRequest, UnlockRequest};
use kvd_tests::requests;

use super::session::{Session, one_member};

const ROUNDS: usize = 60;

/// Adds and deletes a role. Returns only with an error.
async fn change_roles(root: &Session) -> Result<()> {
    loop {
        root.add_role("passing").await?;
        let delete = AuthRoleDeleteRequest { role: "passing".into() };
        root.auth().role_delete(root.with(delete)).await?;
    }
}

/// Makes one request of each kind on the keys below `k`.
async fn work(user: &Session, lease: i64) -> Result<()> {
    user.put("k", "v").await?;
    assert_eq!(user.get("k").await?, 1);
    let range = requests::get("k");
    let mut chunks = user.kv().range_stream(user.with(range)).await?;
    while chunks.get_mut().message().await?.is_some() {}

    let renewal = user.with(iter([LeaseKeepAliveRequest { id: lease }]));
    let mut renewed = user.lease().lease_keep_alive(renewal).await?;
    assert!(renewed.get_mut().message().await?.is_some());

    let mut locks = LockClient::new(user.channel.clone());
    let name = "k".into();
    let locked = locks.lock(user.with(LockRequest { name, lease })).await?;
    let key = locked.into_inner().key;
    locks.unlock(user.with(UnlockRequest { key })).await?;

    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            ..WatchCreateRequest::default()
        })),
    };
    let requests = user.with(iter([create]).chain(pending()));
    let mut watch = WatchClient::new(user.channel.clone()).watch(requests).await?;
    let created = watch.get_mut().message().await?;
    assert_eq!(created.map(|it| it.cancel_reason).as_deref(), Some(""));
    Ok(())
}

/// Checks that no request of `user`, who has the role `staff`, fails while another role changes.
pub async fn work_during_changes(root: &Session, user: &Session) -> Result<()> {
    root.permit("staff", Type::Readwrite, "k", "l").await?;
    let grant = user.with(LeaseGrantRequest { ttl: 600, id: 0 });
    let lease = user.lease().lease_grant(grant).await?.into_inner().id;
    let rounds = async {
        for _ in 0..ROUNDS {
            work(user, lease).await?;
        }
        Ok(())
    };
    tokio::select! {
        failed = change_roles(root) => failed,
        worked = rounds => worked,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_with_a_simple_token_does_not_notice_changes_of_other_roles() -> Result<()> {
    let (_cluster, root, alice) = one_member().await?;
    work_during_changes(&root, &alice).await
}
