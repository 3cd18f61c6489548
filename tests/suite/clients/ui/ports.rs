//! The paths that each port serves, with and without the page.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::ports::Port;
use kvd_tests::wait::{self, DEADLINE};
use serde_json::json;

use super::{look, no_complaints, turn};
use crate::kvctl_incidents::succeed;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_port_for_monitoring_shows_members_and_metrics_and_no_keys() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let port = Port::reserve()?;
    let url = format!("http://127.0.0.1:{}", port.number());
    let cluster = Cluster::start(1, &["--listen-metrics-urls", &url]).await?;
    browser.open(&url)?;
    browser.until("document.querySelectorAll('tbody .state.good').length === 1").await?;
    let views =
        browser.eval("[...document.querySelectorAll('nav a')].map((a) => a.textContent)")?;
    ensure!(views == json!(["Cluster", "Metrics", "Runbooks"]), "{views}");
    look(browser, "monitoring-cluster")?;
    browser.click("nav a", "Metrics")?;
    browser.until("document.querySelectorAll('.plot').length >= 10").await?;
    no_complaints(browser)?;
    let address = format!("127.0.0.1:{}", port.number());
    let reply = http::post(&address, "/v3/kv/range", "{\"key\":\"Zm9v\"}")?;
    ensure!(reply.status == 404, "no keys on a port for monitoring: {reply:?}");
    succeed(&cluster.members[0], "put private 1")?;
    succeed(&cluster.members[0], "quota set private --keys=1")?;
    for (address, is_shown) in [(address, false), (cluster.members[0].client_address(), true)] {
        let reply = format!("{:?}", http::get(&address, "/v1/members?findings")?);
        ensure!(reply.contains("private") == is_shown, "{reply}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn members_are_shown_at_once_without_a_majority() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let mut cluster = Cluster::start(3, &[]).await?;
    for member in &mut cluster.members[1..] {
        member.kill()?;
    }
    browser.open(&cluster.members[0].client_url())?;
    browser.until_shown("1 of 3 reachable: no quorum").await?;
    browser.until_shown("Start the missing members").await?;
    let offers = browser.eval("/Compact|member replace/.test(document.body.innerText)")?;
    ensure!(offers == json!(false), "these need a quorum");
    look(browser, "no-majority")?;
    // The members were asked for before the member gave up on a question that needs a majority.
    let time = |path: &str, time: &str| {
        format!(
            "performance.getEntriesByType('resource').find((e) => e.name.endsWith('{path}'))?.{time}"
        )
    };
    let answered = time("/v3/auth/status", "responseEnd");
    browser.until(&answered).await?;
    let early = format!("{} < {answered}", time("/v1/members?findings", "startTime"));
    ensure!(browser.eval(&early)? == json!(true), "the page has waited");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_can_be_switched_off_and_members_are_told_to_those_who_may_know() -> Result<()> {
    let port = Port::reserve()?;
    let monitoring = format!("127.0.0.1:{}", port.number());
    let url = format!("http://{monitoring}");
    let line = ["--enable-ui=false", "--bcrypt-cost", "4", "--listen-metrics-urls", &url];
    let cluster = Cluster::start(1, &line).await?;
    let member = &cluster.members[0];
    let client = member.client_address();
    for (address, path) in [
        (&client, "/ui"),
        (&client, "/ui/"),
        (&client, "/ui/app.js"),
        (&monitoring, "/ui/"),
        (&monitoring, "/v1/members"),
    ] {
        let reply = http::get(address, path)?;
        ensure!(reply.status == 404, "{address}{path}: {reply:?}");
    }
    let reply = http::get(&client, "/v1/members")?.json()?;
    let this_member = &reply["members"][0];
    assert_eq!(this_member["role"], json!("leader"), "{reply}");
    assert_eq!(this_member["healthy"], json!(true), "{reply}");
    assert_eq!(this_member["id"], reply["member_id"], "{reply}");
    assert_eq!(this_member["lag"], json!(0), "{reply}");

    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        let arguments: Vec<&str> = line.split(' ').collect();
        Kvctl::of(member).succeed(&arguments)?;
    }
    let reply = http::get(&client, "/v1/members")?;
    assert_eq!(reply.status, 401, "{reply:?}");
    assert_eq!(reply.json()?["message"], json!("etcdserver: user name is empty"));
    let login = http::post(&client, "/v3/auth/authenticate", r#"{"name":"root","password":"pw"}"#)?
        .json()?;
    let token = login["token"].as_str().context("a token")?;
    let headers = format!("Authorization: {token}\r\n");
    let reply = http::request_with(&client, "GET", "/v1/members", &headers, "")?;
    assert_eq!(reply.status, 200, "{reply:?}");
    let reply = http::request_with(&client, "GET", "/v1/members", "Authorization: no\r\n", "")?;
    assert_eq!(reply.status, 401, "{reply:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_quorum_loss_is_told_without_a_login() -> Result<()> {
    let turn = turn().await?;
    let mut cluster = Cluster::start(3, &[]).await?;
    succeed(&cluster.members[0], "user add root:secret")?;
    succeed(&cluster.members[0], "auth enable")?;
    cluster.members[0].terminate(DEADLINE).await?;
    for member in &mut cluster.members[1..] {
        member.kill()?;
    }
    // The survivor has not seen the others since its start.
    cluster.spawn(0)?;
    let address = cluster.members[0].client_address();
    wait::until("the refusal", DEADLINE, || async {
        ensure!(http::get(&address, "/v1/members")?.status == 401);
        Ok(())
    })
    .await?;
    turn.browser.open(&cluster.members[0].client_url())?;
    turn.browser.until_shown("you cannot sign in. It cannot reach the members").await
}
