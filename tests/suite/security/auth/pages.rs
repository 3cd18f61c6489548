//! Pages tell callers without a login nothing about the members.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::member::Member;
use kvd_tests::ports::Port;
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
const OTHERS: &str = "/ /ui/ /version /metrics /health /livez?verbose /readyz?verbose /debug/pprof/ /v1/times \
    /v1/backup /v1/folders /v1/busiest /v1/follow /v1/snapshot /v2/keys /v2/members /v2/members/leader \
    /v2/stats/leader /v2/stats/store /v2/auth/enable /v2/auth/users";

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
    for path in FOR_USERS.into_iter().chain(OTHERS.split(' ')) {
        for address in [&clients, &metrics] {
            for header in ["", "Authorization: wrong.1\r\n"] {
                let reply = http::request_with(address, "GET", path, header, "")?;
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
        ensure!(http::get(&metrics, "/v1/autopilot")?.body == r#"{"healthy":true}"#);
        ensure!(member.kvctl(&["autopilot", "status"])?.stdout == b"healthy: true\n");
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
