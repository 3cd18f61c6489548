//! Authentication. The network has no TLS, so a member's port supplies the name of the certificate.

use anyhow::Result;
use kvd_api::call::PeerInfo;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::authpb::{Permission, UserAddOptions};
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, PutRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Request};

/// The user and the role of clients, which may use all keys.
const APP: &str = "app";
/// A user and a role without lasting rights, and the header that selects them.
const GUEST: &str = "guest";
/// The beginnings of the paths that [`APP`] calls. Root calls the others.
const APP_PATHS: [&str; 6] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/",
];

/// Adds the certificate of the user that makes such a request.
pub fn add_certificate<B>(mut request: http::Request<B>) -> http::Request<B> {
    let name = if request.headers().contains_key(GUEST) {
        GUEST
    } else if APP_PATHS.iter().any(|it| request.uri().path().starts_with(it)) {
        APP
    } else {
        "root"
    };
    request
        .extensions_mut()
        .insert(PeerInfo { common_name: Some(name.into()), ..PeerInfo::default() });
    request
}

/// Adds the users, and turns authentication on.
pub async fn enable(channel: Channel) -> Result<()> {
    let mut auth = AuthClient::new(channel);
    for name in ["root", APP, GUEST] {
        let user = AuthUserAddRequest {
            name: name.into(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        auth.user_add(user).await?;
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await?;
        let role = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        auth.user_grant_role(role).await?;
    }
    auth.role_grant_permission(grant(APP, "\0", "\0")).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    Ok(())
}

fn grant(role: &str, key: &str, end: &'static str) -> AuthRoleGrantPermissionRequest {
    AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission {
            perm_type: Type::Readwrite.into(),
            key: key.to_owned().into(),
            range_end: end.into(),
        }),
    }
}

/// Gives the guest the right to `key`, and revokes it.
pub async fn grant_and_revoke(channel: Channel, key: &str) -> Result<()> {
    let mut auth = AuthClient::new(channel);
    auth.role_grant_permission(grant(GUEST, key, "")).await?;
    let revocation = AuthRoleRevokePermissionRequest {
        role: GUEST.into(),
        key: key.to_owned().into(),
        ..Default::default()
    };
    auth.role_revoke_permission(revocation).await?;
    Ok(())
}

/// Puts `key` as the guest. Returns false if the permission is denied.
pub async fn put_as_guest(channel: Channel, key: &str) -> Result<bool> {
    let mut request = Request::new(PutRequest { key: key.to_owned().into(), ..Default::default() });
    request.metadata_mut().insert(GUEST, 1.into());
    match KvClient::new(channel).put(request).await {
        Err(status) if status.code() == Code::PermissionDenied => Ok(false),
        answer => Ok(answer.map(|_| true)?),
    }
}
