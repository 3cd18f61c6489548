//! The routers: the endpoints of each kind of port.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use http::{HeaderMap, HeaderValue, header};

use crate::access::{self, Access};
use crate::call::Rpcs;
use crate::login::LoginChecker;
use crate::member::Member;
use crate::monitoring::{info, metrics, pprof, probes};
use crate::paths::{canonical_location, with_not_found};
use crate::v2::{self, V2};
use crate::v3::{self, Gateway};
use crate::v3::{hangup, websocket};
use crate::{audit, autopilot, early_refusal, error, openapi, peer, rest, v1};

/// Settings of the client port.
#[derive(Clone, Debug)]
pub struct Options {
    /// Origins that web pages may call from (`--cors`). `*` allows all.
    pub cors: BTreeSet<String>,
    /// Host names that clients may use without TLS (`--host-whitelist`). `*` allows all. An empty set
    /// allows all but those that suggest DNS rebinding.
    pub host_whitelist: BTreeSet<String>,
    /// The hosts in `--advertise-client-urls`, in lower case.
    pub advertised_hosts: BTreeSet<String>,
    /// The TCP ports on which the router is served.
    pub ports: BTreeSet<u16>,
    /// Enables `/v3/*` and `/v1/kv` (`--enable-grpc-gateway`).
    pub gateway_enabled: bool,
    /// The maximum size of a request (`--max-request-bytes`). The protobuf message may be 512 KiB larger, for
    /// its overhead, and the JSON body may be twice as large as that message.
    pub max_request_bytes: usize,
    /// True if gRPC calls use the common name in a client certificate as the user name
    /// (`--client-cert-auth`).
    pub client_cert_auth: bool,
    /// Enables `/ui` (`--enable-ui`).
    pub ui_enabled: bool,
    /// Enables `/debug/pprof/` (`--enable-pprof`).
    pub pprof: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            cors: BTreeSet::new(),
            host_whitelist: BTreeSet::new(),
            advertised_hosts: BTreeSet::new(),
            ports: BTreeSet::new(),
            gateway_enabled: true,
            max_request_bytes: 3 * 512 * 1024,
            client_cert_auth: false,
            ui_enabled: true,
            pprof: false,
        }
    }
}

/// Creates the router for plain HTTP on the client port.
///
/// `v2` serves the paths under `/v2`. If it is `None`, those paths return 404.
pub fn client_router(
    rpcs: Arc<dyn Rpcs>,
    member: Arc<dyn Member>,
    v2: Option<Arc<dyn V2>>,
    options: Options,
) -> Router {
    let login_checker = LoginChecker { rpcs: rpcs.clone(), member: member.clone() };
    let mut router = Router::new()
        .route("/version", any(info::version))
        .route("/debug/vars", any(info::vars).with_state(login_checker.clone()))
        .with_state(member.clone())
        .merge(monitoring_routes(&login_checker));
    router = router.merge(v1::router(rpcs.clone(), member.clone(), options.gateway_enabled));
    if options.ui_enabled {
        router = router.merge(kvd_ui::router(&kvd_ui::Port {
            gateway: options.gateway_enabled,
            autopilot: true,
        }));
        router = router.route("/", any(redirect_to_ui));
    }
    if let Some(tree) = v2 {
        router = router.merge(v2::router(tree, member.clone(), rpcs.clone()));
    }
    if options.pprof {
        router = router.merge(pprof::router(&login_checker));
    }
    if options.gateway_enabled {
        let gateway = Arc::new(Gateway::new(rpcs, options.max_request_bytes));
        let paths = ["/v3/", "/v3/{*rest}", "/v3beta/", "/v3beta/{*rest}"];
        let routes = paths.iter().fold(Router::new(), |r, path| r.route(path, any(serve_v3)));
        router = router.route("/v1/view", any(v1::view::view).with_state(gateway.clone()));
        router = rest::add_to(router, gateway.clone(), member.clone(), options.cors.clone());
        router = router.merge(routes.with_state(gateway));
        router = router.route("/openapi.json", any(openapi::serve));
    }
    let access = Access {
        member: member.clone(),
        cors: options.cors,
        hosts: options.host_whitelist,
        advertised_hosts: options.advertised_hosts,
        ports: options.ports,
        client_cert_auth: options.client_cert_auth,
        gateway_enabled: options.gateway_enabled,
    };
    let router = with_not_found(router, move |path| {
        let is_under_v1 = path == "/v1" || path.starts_with("/v1/");
        if is_under_v1 && options.gateway_enabled {
            openapi::v1_not_found()
        } else {
            error::page_not_found()
        }
    });
    let router = router
        .layer(axum::middleware::from_fn_with_state(member.clone(), hangup::middleware))
        .layer(axum::middleware::from_fn_with_state(Arc::new(access), access::middleware))
        .layer(axum::middleware::from_fn(early_refusal::wait_for_body));
    if member.is_audited() {
        router.layer(axum::middleware::from_fn_with_state(member, audit::record))
    } else {
        router
    }
}

/// Redirects browsers from `/` to the web UI. Other clients get a 404, as in etcd.
async fn redirect_to_ui(headers: HeaderMap) -> Response {
    let accept_header = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    if accept_header.is_some_and(|accept_header| accept_header.contains("text/html")) {
        error::temporary_redirect(HeaderValue::from_static("ui/"))
    } else {
        error::page_not_found()
    }
}

/// Answers any request under `/v3/` and `/v3beta/`.
async fn serve_v3(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    if let Some(location) = canonical_location(request.uri()) {
        return error::temporary_redirect(location);
    }
    if websocket::is_upgrade_request(&request) {
        return websocket::serve(gateway, request).await;
    }
    v3::respond(gateway, request).await
}

/// Creates the router for a port for monitoring only: `/metrics`, `/health`, `/livez`, `/readyz`
/// and `/v1/autopilot`. With `ui_enabled` it also serves the web UI, and the `/v1` routes that reveal no
/// keys.
///
/// `rpcs` is used to check whether a caller may see the state of the members.
pub fn metrics_router(rpcs: Arc<dyn Rpcs>, member: Arc<dyn Member>, ui_enabled: bool) -> Router {
    let mut router =
        monitoring_routes(&LoginChecker { rpcs: rpcs.clone(), member: member.clone() });
    if ui_enabled {
        let port = kvd_ui::Port { gateway: false, autopilot: true };
        router = router
            .merge(v1::router(rpcs, member, false))
            .merge(kvd_ui::router(&port))
            .route("/", any(redirect_to_ui));
    }
    with_not_found(router, |_| error::page_not_found())
}

/// Creates the router for plain HTTP on the peer port: `/members`, `/members/hashkv`,
/// `/downgrade/enabled` and `/version`.
pub fn peer_router(member: Arc<dyn Member>) -> Router {
    let router = Router::new()
        .route("/members", any(peer::members))
        .route("/members/hashkv", any(peer::hash_kv))
        .route("/downgrade/enabled", any(peer::downgrade_enabled))
        .route("/version", any(info::version))
        .with_state(member);
    with_not_found(router, |_| error::page_not_found())
}

/// Creates the routes for metrics, the autopilot status and health probes.
fn monitoring_routes(login_checker: &LoginChecker) -> Router {
    let member = &login_checker.member;
    Router::new()
        .route("/metrics", any(metrics::metrics))
        .route("/v1/autopilot", any(autopilot::status).with_state(login_checker.clone()))
        .with_state(member.clone())
        .merge(probes::router(member))
}
