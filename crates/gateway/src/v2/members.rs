//! `/v2/members`, based on the gRPC Cluster service.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, Method, StatusCode, header};
use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use kvd_base::ids::MemberId;
use kvd_base::urls;
use prost::Message;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::body::read_body;
use super::context::Api;
use super::error;
use super::guard::{self, Caller};
use crate::call;
use crate::error::{JSON, ok, with_body};

const PREFIX: &str = "/v2/members";
/// Maximum size of a request.
const BODY_BYTES_MAX: usize = 1 << 20;

#[derive(Serialize)]
struct ListedMember {
    id: String,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

impl From<Member> for ListedMember {
    fn from(member: Member) -> ListedMember {
        ListedMember {
            id: format!("{:x}", member.id),
            name: member.name,
            peer_urls: member.peer_ur_ls,
            client_urls: member.client_ur_ls,
        }
    }
}

#[derive(Deserialize)]
struct PeerUrlsBody {
    #[serde(default, rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// Answers every request under `/v2/members`.
pub(super) async fn serve(State(api): State<Arc<Api>>, request: Request) -> Response {
    let method = request.method().clone();
    if ![Method::GET, Method::POST, Method::DELETE, Method::PUT].contains(&method) {
        return error::method_not_allowed("GET,POST,DELETE,PUT");
    }
    let peer: PeerInfo = request.extensions().get().cloned().unwrap_or_default();
    let Some(caller) = guard::admit(&api, &peer, request.headers()).await else {
        let cause = guard::refuse(&peer, request.headers());
        return error::message_error(StatusCode::UNAUTHORIZED, cause);
    };
    let subpath =
        request.uri().path().strip_prefix(PREFIX).unwrap_or_default().trim_matches('/').to_owned();
    let call = ClusterClient { api: &api, peer, caller };
    let outcome = match method {
        Method::GET => call.get(&subpath).await,
        Method::POST => call.add(request).await,
        Method::DELETE => call.remove(&subpath).await,
        _ => call.update(&subpath, request).await,
    };
    let mut response = outcome.unwrap_or_else(|refusal| refusal);
    let name = HeaderName::from_static("x-etcd-cluster-id");
    response.headers_mut().insert(name, api.cluster_id());
    response
}

struct ClusterClient<'a> {
    api: &'a Api,
    peer: PeerInfo,
    caller: Caller,
}

impl ClusterClient<'_> {
    /// Calls the Cluster service with the caller's credentials.
    async fn call_unary<M: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<M, Status> {
        let metadata = match &self.caller {
            Caller::Root(metadata) => metadata.clone(),
            Caller::Anybody => http::HeaderMap::new(),
        };
        let path = format!("/etcdserverpb.Cluster/{method}");
        call::call_unary(&self.api.rpcs, &path, self.peer.clone(), metadata, &request).await
    }

    async fn list(&self) -> Result<Vec<Member>, Response> {
        let request = MemberListRequest { linearizable: false };
        let MemberListResponse { mut members, .. } =
            self.call_unary("MemberList", request).await.map_err(error_response)?;
        members.sort_unstable_by_key(|member| member.id);
        Ok(members)
    }

    async fn get(&self, subpath: &str) -> Result<Response, Response> {
        match subpath {
            "" => {
                let members: Vec<ListedMember> =
                    self.list().await?.into_iter().map(ListedMember::from).collect();
                match serde_json::to_string(&members) {
                    Ok(list) => Ok(ok(JSON, format!("{{\"members\":{list}}}\n"))),
                    Err(_) => Err(internal_error()),
                }
            }
            "leader" => {
                let leader = self.api.member.leader();
                let members = self.list().await?;
                match members.into_iter().find(|member| leader == Some(MemberId(member.id))) {
                    Some(leader) => Ok(member_response(StatusCode::OK, leader)),
                    None => Err(error::message_error(
                        StatusCode::SERVICE_UNAVAILABLE,
                        "During election",
                    )),
                }
            }
            _ => Err(error::message_error(StatusCode::NOT_FOUND, "Not found")),
        }
    }

    async fn add(&self, request: Request) -> Result<Response, Response> {
        let peer_urls = read_peer_urls(request).await?;
        let request = MemberAddRequest { peer_ur_ls: peer_urls, is_learner: false };
        let reply: MemberAddResponse =
            self.call_unary("MemberAdd", request).await.map_err(error_response)?;
        match reply.member {
            Some(member) => Ok(member_response(StatusCode::CREATED, member)),
            None => Err(internal_error()),
        }
    }

    async fn remove(&self, subpath: &str) -> Result<Response, Response> {
        let id = parse_member_id(subpath).ok_or_else(|| invalid_id_response(subpath))?;
        if self.api.tree.is_removed(MemberId(id)) {
            let message = format!("Member permanently removed: {id:x}");
            return Err(error::message_error(StatusCode::GONE, &message));
        }
        let request = MemberRemoveRequest { id };
        self.call_unary::<MemberRemoveResponse>("MemberRemove", request)
            .await
            .map_err(|status| member_error_response(id, status))?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn update(&self, subpath: &str, request: Request) -> Result<Response, Response> {
        let id = parse_member_id(subpath).ok_or_else(|| invalid_id_response(subpath))?;
        let peer_urls = read_peer_urls(request).await?;
        let request = MemberUpdateRequest { id, peer_ur_ls: peer_urls };
        self.call_unary::<MemberUpdateResponse>("MemberUpdate", request)
            .await
            .map_err(|status| member_error_response(id, status))?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }
}

fn member_response(status: StatusCode, member: Member) -> Response {
    match serde_json::to_string(&ListedMember::from(member)) {
        Ok(body) => with_body(status, JSON, body + "\n"),
        Err(_) => internal_error(),
    }
}

fn internal_error() -> Response {
    error::message_error(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error")
}

/// Converts an error of the Cluster service. As in etcd, errors that are not about the request
/// itself are only explained in the log.
fn error_response(status: Status) -> Response {
    if status.message() == WireError::PeerUrlsAlreadyExists.message() {
        return error::message_error(StatusCode::CONFLICT, "membership: peerURL exists");
    }
    if status.message() == WireError::MemberIdAlreadyExist.message() {
        return error::message_error(StatusCode::CONFLICT, "membership: ID exists");
    }
    if status.message() == WireError::MemberBadUrls.message() {
        return error::message_error(StatusCode::BAD_REQUEST, status.message());
    }
    tracing::warn!(reason = status.message(), "a membership request over the v2 API failed");
    internal_error()
}

fn member_error_response(id: u64, status: Status) -> Response {
    if status.message() == WireError::MemberNotFound.message() {
        return no_such_member(&format!("{id:x}"));
    }
    error_response(status)
}

fn no_such_member(id: &str) -> Response {
    error::message_error(StatusCode::NOT_FOUND, &format!("No such member: {id}"))
}

fn parse_member_id(subpath: &str) -> Option<u64> {
    let is_hex = subpath.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hex.then(|| u64::from_str_radix(subpath, 16).ok()).flatten()
}

fn invalid_id_response(subpath: &str) -> Response {
    match subpath {
        "" => error::method_not_allowed(""),
        subpath => no_such_member(subpath),
    }
}

/// Reads the URLs from a request's body.
async fn read_peer_urls(request: Request) -> Result<Vec<String>, Response> {
    let (head, body) = request.into_parts();
    let media_type = content_type(&head.headers);
    if media_type != "application/json" {
        let message = format!("Bad Content-Type {media_type}, accept application/json");
        return Err(error::message_error(StatusCode::UNSUPPORTED_MEDIA_TYPE, &message));
    }
    let body =
        read_body(body, BODY_BYTES_MAX).await.map_err(|error| invalid_body(error.to_string()))?;
    let urls: PeerUrlsBody =
        serde_json::from_slice(&body).map_err(|error| invalid_body(error.to_string()))?;
    urls::canonical(&urls.peer_urls).map_err(|error| invalid_body(error.to_string()))
}

fn invalid_body(message: String) -> Response {
    error::message_error(StatusCode::BAD_REQUEST, &message)
}

fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next());
    media_type.unwrap_or_default().trim().to_ascii_lowercase()
}
