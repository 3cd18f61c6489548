//! `/v1/members`, and the page on either port.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use kvd_api::pb::kvdpb::{Folder, Folders, Report, TakeOverRequest, TakeOverResponse};
use kvd_gateway::{Messages, Options, Rpcs, client_router, metrics_router};
use prost::Message;
use serde_json::{Value, json};
use tokio_stream::StreamExt;
use tonic::Status;
use tower::ServiceExt;

use crate::fake::FakeMember;

const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Accepts only the token `good`, and only for [`STATUS`] and kvd's own RPCs. These report their call;
/// a take-over has its two options as the digits of its revision.
struct Guarded;

impl Rpcs for Guarded {
    fn call(
        &self,
        path: &str,
        metadata: HeaderMap,
        _: PeerInfo,
        messages: Messages,
    ) -> BoxFuture<'static, Result<Messages, Status>> {
        let method = path.strip_prefix("/kvdpb.Operations/").map(str::to_owned);
        assert!(method.is_some() || path == STATUS, "{path}");
        let reports = messages.map(move |message| {
            let options = TakeOverRequest::decode(message?).unwrap_or_default();
            let revision = 10 * i64::from(options.force) + i64::from(options.is_old_lost);
            let text = format!("{method:?}");
            Ok(match method.as_deref() {
                Some("TakeOver") => TakeOverResponse { revision }.encode_to_vec().into(),
                Some("CountFolders") => folders().encode_to_vec().into(),
                _ => Report { text }.encode_to_vec().into(),
            })
        });
        let token = metadata.get("authorization");
        let reply: Result<Messages, Status> = match token.map(|token| token.as_bytes()) {
            Some(b"good") => Ok(Box::pin(reports)),
            Some(_) => Err(WireError::InvalidAuthToken.into()),
            None => Err(WireError::UserNameIsEmpty.into()),
        };
        Box::pin(std::future::ready(reply))
    }
}

fn folders() -> Folders {
    Folders {
        folders: vec![Folder {
            name: "a/".into(),
            keys: 2,
            bytes: 30,
            history_bytes: 40,
            value_bytes: None,
        }],
        revision: 9,
        next: Some("b".into()),
        v2_bytes: 0,
    }
}

fn client(options: Options) -> Router {
    client_router(Arc::new(Guarded), FakeMember::healthy(), None, options)
}

fn monitoring(ui: bool) -> Router {
    metrics_router(Arc::new(Guarded), FakeMember::healthy(), ui)
}

async fn send(
    router: Router,
    method: &str,
    path: &str,
    token: Option<&str>,
) -> (u16, HeaderMap, String) {
    let mut request = Request::builder().method(method).uri(path);
    if let Some(token) = token {
        request = request.header("authorization", token);
    }
    let request = request.body(Body::empty()).expect("a request");
    let response = router.oneshot(request).await.expect("infallible");
    let (parts, body) = response.into_parts();
    let bytes = body.collect().await.expect("a body").to_bytes();
    let body = String::from_utf8(bytes.to_vec()).expect("text");
    (parts.status.as_u16(), parts.headers, body)
}

#[tokio::test]
async fn members_need_the_permission_for_the_status() {
    for router in [client(Options::default()), monitoring(true)] {
        let ask = |token| send(router.clone(), "GET", "/v1/members", token);
        let (status, _, body) = ask(None).await;
        assert_eq!(status, 401, "{body}");
        assert!(body.contains("user name is empty"), "{body}");
        let (status, _, body) = ask(Some("bad")).await;
        assert_eq!(status, 401, "{body}");
        let (status, headers, body) = ask(Some("good")).await;
        assert_eq!(status, 200, "{body}");
        assert_eq!(headers["content-type"], "application/json");
        assert_eq!(headers["cache-control"], "no-store");
        let (status, _, _) = send(router.clone(), "POST", "/v1/members", Some("good")).await;
        assert_eq!(status, 405);
    }
}

#[tokio::test]
async fn members_are_listed_with_lag_alarms_and_problems() {
    let (_, _, body) = send(client(Options::default()), "GET", "/v1/members", Some("good")).await;
    let body: Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!(body["cluster_id"], "8c2ff40632fd55ca");
    assert_eq!(body["member_id"], "7");
    assert_eq!(body["leader_id"], "7");
    assert_eq!(body["alarms"], json!([{ "member_id": "8", "alarm": "NOSPACE" }]));
    let members = body["members"].as_array().expect("a list");
    let field = |name: &str| members.iter().map(|m| m[name].clone()).collect::<Vec<_>>();
    assert_eq!(field("role"), ["leader", "follower", "learner"]);
    assert_eq!(field("healthy"), [true, false, false]);
    assert_eq!(field("lag"), [json!(0), json!(3), Value::Null]);
    let received = [Value::Null, json!(43), Value::Null];
    assert_eq!(field("received_percent"), received);
    // An alarm is a problem of the member that raised it.
    let problems = [json!([]), json!(["alarm NOSPACE"]), json!(["cannot connect"])];
    assert_eq!(field("problems"), problems);
    assert_eq!(members[0]["version"], "3.7.1");
    assert_eq!(members[0]["kvd_version"], "0.1.0");
    assert_eq!(members[0]["revision"], 4);
    let silences = [Value::Null, Value::Null, json!(90)];
    assert_eq!(field("silent_seconds"), silences);
}

#[tokio::test]
async fn only_users_get_the_history_of_other_members() {
    for (token, members) in
        [("good", json!([{ "name": "m0" }])), ("bad", json!([{ "history": { "age": [0] } }]))]
    {
        let (_, _, body) = send(monitoring(true), "GET", "/v1/history", Some(token)).await;
        let body: Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(body["members"], members);
    }
}

#[tokio::test]
async fn folders_and_busy_keys_are_on_the_client_port_for_those_who_may_read() {
    for path in ["/v1/folders?prefix=a/", "/v1/busiest"] {
        let ask = |router, token| send(router, "GET", path, token);
        assert_eq!(ask(monitoring(true), Some("good")).await.0, 404, "{path}");
        let router = client(Options::default());
        assert_eq!(ask(router.clone(), Some("bad")).await.0, 401, "{path}");
        assert_eq!(ask(router, Some("good")).await.0, 200, "{path}");
    }
    let ask = |path| send(client(Options::default()), "GET", path, Some("good"));
    let (_, _, body) = ask("/v1/folders").await;
    let body: Value = serde_json::from_str(&body).expect("JSON");
    let folder = json!({ "name": "YS8=", "keys": 2, "bytes": 30, "history_bytes": 40 });
    assert_eq!(body, json!({ "revision": 9, "folders": [folder], "next": "Yg==" }));
    assert_eq!(ask("/v1/folders?depth=-1").await.0, 400);
}

#[tokio::test]
async fn the_page_is_there_unless_it_is_switched_off() {
    let off = Options { ui_enabled: false, ..Options::default() };
    for path in ["/ui", "/ui/", "/ui/app.js", "/ui/port.json"] {
        assert_eq!(send(client(off.clone()), "GET", path, None).await.0, 404, "{path}");
        assert_eq!(send(monitoring(false), "GET", path, None).await.0, 404, "{path}");
        for router in [client(Options::default()), monitoring(true)] {
            let (status, headers, _) = send(router, "GET", path, None).await;
            assert!(matches!(status, 200 | 308), "{path}: {status}");
            let policy = headers["content-security-policy"].to_str().expect("text");
            assert!(policy.starts_with("default-src 'none'"), "{policy}");
        }
    }
    assert_eq!(send(monitoring(false), "GET", "/v1/members", Some("good")).await.0, 404);
    let described = |router| async {
        let (_, _, body) = send(router, "GET", "/ui/port.json", None).await;
        serde_json::from_str::<Value>(&body).expect("JSON")["gateway"].clone()
    };
    assert_eq!(described(client(Options::default())).await, true);
    assert_eq!(described(monitoring(true)).await, false);
    let no_gateway = Options { gateway_enabled: false, ..Options::default() };
    assert_eq!(described(client(no_gateway)).await, false);
}

#[tokio::test]
async fn a_take_over_is_a_post_of_an_administrator() {
    let port = || client(Options::default());
    let path = "/v1/follow/take-over?force=true";
    let (code, _, body) = send(port(), "POST", path, Some("good")).await;
    assert_eq!(code, 200);
    assert_eq!(body, "{\"revision\":10}\n");
    for (method, path, token, refused) in [
        ("GET", path, Some("good"), 405),
        ("POST", path, Some("bad"), 401),
        ("POST", "/v1/follow", Some("good"), 405),
        ("GET", "/v1/follow", Some("good"), 200),
    ] {
        let (code, _, body) = send(port(), method, path, token).await;
        assert_eq!(code, refused, "{method} {path}: {body}");
    }
}
