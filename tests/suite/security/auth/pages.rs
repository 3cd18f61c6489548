//! The permissions of each HTTP route. Pages tell callers without a login nothing about the members.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::damage::files;
use kvd_tests::http;
use kvd_tests::member::Member;
use kvd_tests::ports::Port;
use kvd_tests::require;
use kvd_tests::wait::{self, DEADLINE};

use super::session::{CHEAP, Session};

/// A part of the members' names that no other text has.
const NAME: &str = "walrus";

/// The pages that show a member's name or URL to users.
const FOR_USERS: [&str; 7] = [
    "/v1/history",
    "/v1/autopilot",
    "/v1/members",
    "/v2/machines",
    "/v2/stats/self",
    "/debug/vars",
    "/debug/pprof/cmdline",
];
/// Further requests, which the routes below do not cover.
const OTHERS: [&str; 4] = ["/ui/", "/livez?verbose", "/readyz?verbose", "/v2/members/leader"];

/// The routes that need no login, that need any user, and that refuse a user without permissions.
const OPEN_ROUTES: &str = "/ /ui /version /metrics /health /livez /livez/serializable_read /openapi.json \
    /debug/vars /v1/history /v1/autopilot /v2/stats/self /v2/stats/leader /v2/stats/store \
    /v2/auth/enable /v2/auth/users /v2/auth/users/{*name} /v2/auth/roles /v2/auth/roles/{*name} \
    /debug/pprof/ /debug/pprof/{profile}";
const USER_ROUTES: &str = "/v1/members /v1/conditions /v1/times /v1/backup /v1/quotas /v1/view /v2/machines \
    /debug/pprof/cmdline";
const PRIVILEGED_ROUTES: &str = "/v1/folders \
    /v1/busiest /v1/defragment /v1/follow /v1/follow/check /v1/follow/take-over /v1/follow/give-back \
    /v1/follow/finish /v1/snapshot /v1/kv /v1/kv/{*key} /v2/keys /v2/keys/ /v2/keys/{*path} /v2/members \
    /v2/members/ /v2/members/{*id}";
/// The routes that the client port must not have.
const PEER_ROUTES: &str = "/members /members/hashkv /downgrade/enabled /autopilot/identity \
    /autopilot/status /autopilot/join";
/// The expressions for the paths of `/v3`, which only calls RPCs, the probes, `/v1/kv/` and the web UI.
const COMPUTED_ROUTES: &str =
    r#"path &path &probe_path &format!("{KV_PATH}/") &format!("/ui/{name}")"#;

fn listed_routes() -> impl Iterator<Item = &'static str> {
    [OPEN_ROUTES, USER_ROUTES, PRIVILEGED_ROUTES, PEER_ROUTES]
        .into_iter()
        .flat_map(str::split_whitespace)
}

fn sample_path(route: &str) -> String {
    if route == "/v1/kv" { format!("{route}?key=key") } else { route.replace(['{', '*', '}'], "") }
}

/// Reads the sources, because a router cannot list its routes.
#[test]
fn every_route_is_listed() -> Result<()> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates");
    let mut routes = BTreeSet::new();
    for file in [files(&crates.join("gateway/src"))?, files(&crates.join("ui/src"))?].concat() {
        for call in std::fs::read_to_string(file)?.split(".route(").skip(1) {
            let (path, _) = call.split_once(',').context("a route has a handler")?;
            routes.insert(path.trim().trim_matches('"').to_owned());
        }
    }
    let listed = listed_routes().chain(COMPUTED_ROUTES.split(' ')).map(str::to_owned).collect();
    let differences = Vec::from_iter(routes.symmetric_difference(&listed));
    ensure!(differences.is_empty(), "only in a router, or only in this test: {differences:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_admits_whom_it_should() -> Result<()> {
    let cluster = Cluster::start(1, &[&CHEAP[..], &["--enable-pprof"]].concat()).await?;
    let root = Session::enable(&cluster.members[0]).await?;
    root.add_role("staff").await?;
    root.add_user("alice", "staff").await?;
    let token = Session::of(&cluster.members[0], "alice").await?.token.context("a token")?;
    let token = format!("Authorization: {token}\r\n");
    let password = "Authorization: Basic YWxpY2U6cHc=\r\n";
    let address = cluster.members[0].client_address();
    let mut failures = Vec::new();
    for (routes, login, is_refused) in [
        (OPEN_ROUTES, "", false),
        (USER_ROUTES, "", true),
        (USER_ROUTES, token.as_str(), false),
        (PRIVILEGED_ROUTES, "", true),
        (PRIVILEGED_ROUTES, token.as_str(), true),
        (PRIVILEGED_ROUTES, password, true),
    ] {
        for path in routes.split(' ').map(sample_path) {
            let mut reply = http::request_with(&address, "GET", &path, login, "")?;
            if reply.status == 405 {
                reply = http::request_with(&address, "POST", &path, login, "{}")?;
            }
            if matches!(reply.status, 401 | 403) != is_refused {
                failures.push(format!("{path} with {login:?}: {} {}", reply.status, reply.body));
            }
        }
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    for path in PEER_ROUTES.split(' ') {
        ensure!(http::get(&address, path)?.status == 404, "the client port serves {path}");
    }
    Ok(())
}

fn names_a_member(body: &str) -> bool {
    body.contains(NAME) || body.contains("127.0.0.1")
}

#[tokio::test(flavor = "multi_thread")]
async fn only_users_see_names_and_urls_of_members() -> Result<()> {
    let metrics = Port::reserve()?;
    let metrics = format!("127.0.0.1:{}", metrics.number());
    let folder = tempfile::tempdir()?;
    let mut member = Member::new(NAME, folder.path())?;
    member.add_arguments(&CHEAP);
    member.add_arguments(&["--enable-pprof", &format!("--listen-metrics-urls=http://{metrics}")]);
    member.start(&format!("{NAME}={}", member.peer_url()))?;
    member.wait_ready(DEADLINE).await?;
    let root = Session::enable(&member).await?;
    let clients = member.client_address();
    for path in listed_routes().chain(OTHERS).map(sample_path) {
        for address in [&clients, &metrics] {
            for header in ["", "Authorization: wrong.1\r\n"] {
                let reply = http::request_with(address, "GET", &path, header, "")?;
                ensure!(!names_a_member(&reply.body), "{path}: {reply:?}");
            }
        }
    }
    let token = format!("Authorization: {}\r\n", root.token.context("a token")?);
    for path in FOR_USERS {
        let reply = http::request_with(&clients, "GET", path, &token, "")?;
        ensure!(names_a_member(&reply.body), "{path}: {reply:?}");
    }
    let password = "Authorization: Basic cm9vdDpwdw==\r\n";
    for (headers, status) in [
        (password, 200),
        ("", 401),
        ("Authorization: Basic cm9vdDp4\r\n", 401),
        (&format!("{password}Sec-Fetch-Site: cross-site\r\n"), 403),
    ] {
        for path in ["/v1/members", "/v1/quotas", "/v1/folders", "/v1/busiest"] {
            let reply = http::request_with(&clients, "GET", path, headers, "")?;
            ensure!(reply.status == status, "{path}: {reply:?}");
        }
    }
    let reply = http::request_with(&clients, "GET", "/v2/machines", password, "")?;
    ensure!(reply.body == member.client_url(), "{reply:?}");
    let status = member.kvctl(&["--user=root:pw", "autopilot", "status"])?;
    ensure!(names_a_member(&String::from_utf8(status.stdout)?));
    wait::until("a healthy cluster", DEADLINE, || async {
        let page = http::get(&metrics, "/v1/autopilot")?.body;
        let status = String::from_utf8(member.kvctl(&["autopilot", "status"])?.stdout)?;
        require!(!names_a_member(&page) && !names_a_member(&status), "{page} {status}");
        ensure!(page == r#"{"healthy":true}"# && status == "healthy: true\n", "{page} {status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_waits_beside_a_cluster_with_users_names_no_member() -> Result<()> {
    let cluster = Cluster::start(1, &CHEAP).await?;
    Session::enable(&cluster.members[0]).await?;
    let mut waiting = Member::new(NAME, &cluster.folder().join(NAME))?;
    waiting.add_arguments(&[
        "--initial-cluster-state=auto",
        "--initial-cluster-token=another",
        &format!("--discovery-dns={}", cluster.members[0].peer_address()),
    ]);
    waiting.start(&format!("{NAME}={}", waiting.peer_url()))?;
    wait::until("an answer with the health alone", DEADLINE, || async {
        let reply = http::get(&waiting.client_address(), "/v1/autopilot")?;
        ensure!(reply.body == r#"{"healthy":false}"#, "{reply:?}");
        Ok(())
    })
    .await?;
    let reply = http::get(&waiting.client_address(), "/readyz")?;
    ensure!(reply.status == 503 && reply.body.contains("its log"), "{reply:?}");
    Ok(())
}
