//! The page of a user without the role root.

use anyhow::{Result, ensure};
use kvd_tests::browser::{Browser, keys};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use serde_json::json;

use super::users::sign_in;
use super::{look, no_complaints, turn};

const TABS: &str = "[...document.querySelectorAll('#nav a')].map((a) => a.textContent).join()";

fn make_tenant(member: &Member) -> Result<()> {
    for line in [
        "lease grant 3600",
        "put shop/color blue",
        "put billing/rate 7",
        "quota set shop/ --keys=100",
        "quota set billing/ --keys=200",
        "limit set --user=shop --requests=5000",
        "limit set --user=billing --requests=6000",
        "user add root:rootpw",
        "user grant-role root root",
        "role add shop",
        "role grant-permission shop readwrite shop/ --prefix",
        "user add shop:shoppw",
        "user grant-role shop shop",
        "auth enable",
    ] {
        let output = Kvctl::of(member).succeed(line)?;
        if let ["lease", id, ..] = output.split(' ').collect::<Vec<_>>()[..] {
            Kvctl::of(member).succeed(&["put", "shop/lock", "a", "--lease", id])?;
            Kvctl::of(member).succeed(&["put", "billing/lock", "a", "--lease", id])?;
        }
    }
    Ok(())
}

/// Returns the member's counters of calls that lacked a user or a permission.
fn refusals(member: &Member) -> Result<Vec<String>> {
    let metrics = http::get(&member.client_address(), "/metrics")?.body;
    let counters = metrics.lines().filter(|line| {
        let codes = ["PermissionDenied", "InvalidArgument", "Unauthenticated"];
        line.starts_with("grpc_server_handled_total")
            && codes.iter().any(|code| line.contains(code))
            && !line.ends_with(" 0")
    });
    Ok(counters.map(str::to_owned).collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_tenant_opens_every_view_without_a_refusal() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let cluster = Cluster::start(1, &["--bcrypt-cost", "4"]).await?;
    let member = &cluster.members[0];
    make_tenant(member)?;
    browser.open(&format!("{}/ui/", member.client_url()))?;
    sign_in(browser, "shop", "shoppw").await?;
    browser.until_shown("Your access").await?;
    http::get(&member.client_address(), "/v1/quotas")?;
    let before = refusals(member)?;
    ensure!(!before.is_empty(), "a call without a login was not counted");

    browser.reload()?;
    first_view(browser).await?;
    other_views(browser).await?;
    foreign_keys(browser).await?;
    changed_permissions(browser, member).await?;
    let after = refusals(member)?;
    ensure!(after == before, "the member refused calls: {after:#?}, before: {before:#?}");

    // A new permission works without a reload.
    as_root(member, "role grant-permission shop read billing/ --prefix")?;
    browser.eval("location.hash = '#/keys?p=billing/'")?;
    browser.until_shown("2 keys at revision").await?;

    browser.click("nav a", "Cluster")?;
    browser.until_shown("per second on each member").await?;
    as_root(member, "limit set --user=shop --requests=0")?;
    browser.until_shown("Too many requests: your user or address").await?;
    browser.until_shown("not known while the member refuses your requests").await?;
    browser.click("#user", "shop")?;
    browser.click("button", "Sign out")?;
    sign_in(browser, "root", "rootpw").await?;
    browser.until("document.querySelector('#user').textContent === 'root'").await?;
    as_root(member, "auth disable")?;
    browser.until("document.querySelector('#user').hidden").await?;
    no_complaints(browser)
}

fn as_root(member: &Member, line: &str) -> Result<()> {
    Kvctl::of(member).succeed(&format!("--user=root:rootpw {line}"))?;
    Ok(())
}

/// The page follows revocations and grants by itself, and its views open at a range or a single key.
async fn changed_permissions(browser: &Browser, member: &Member) -> Result<()> {
    let mut granted = "shop/ --prefix";
    for keys in ["shop/a shop/d", "shop/color"] {
        browser.click("nav a", "Cluster")?;
        as_root(member, &format!("role revoke-permission shop {granted}"))?;
        browser.until_shown("none: ask an administrator for a role").await?;
        as_root(member, &format!("role grant-permission shop read {keys}"))?;
        granted = keys;
        browser.until(&format!("{TABS}.includes('Keys')")).await?;
        browser.click("nav a", "Keys")?;
        expect_view(browser, "range-keys", "1 key at revision").await?;
        browser.eval("location.hash = '#/changes?since=1'")?;
        expect_view(browser, "range-changes", "1 added").await?;
        browser.click("nav a", "Watch")?;
        browser.click("button", "Start")?;
        expect_view(browser, "range-watch", "Watching since revision").await?;
    }
    browser.click("nav a", "Keys")?;
    browser.until_shown("1 key at revision").await
}

/// Waits for a text, and checks that the view shows no error, other tenant or operator's control.
async fn expect_view(browser: &Browser, name: &str, text: &str) -> Result<()> {
    browser.until_shown(text).await?;
    browser.screenshot(&format!("tenant-{name}"))?;
    let faults = browser.eval(
        "[...document.querySelectorAll('.error:not([hidden])')].map((e) => e.textContent)
         .concat(document.body.innerText.match(/denied|billing|Compact…|Download a/g) ?? [])",
    )?;
    ensure!(faults == json!([]), "{name}: {faults}");
    Ok(())
}

async fn first_view(browser: &Browser) -> Result<()> {
    for text in ["read and write the prefix shop/", "2 of 100", "1 of 1 reachable"] {
        browser.until_shown(text).await?;
    }
    expect_view(browser, "cluster", "5,000 requests per second on each member").await?;
    ensure!(browser.eval(TABS)? == "Cluster,Keys,Watch,Metrics,Runbooks");
    ensure!(browser.eval("document.querySelector('main h2').textContent")? == "Your access");
    look(browser, "tenant")
}

async fn other_views(browser: &Browser) -> Result<()> {
    browser.click("nav a", "Keys")?;
    browser.click(".keylist .name", "lock")?;
    browser.until_shown("the key did not exist before that").await?;
    expect_view(browser, "keys", "by lease").await?;
    browser.eval("location.hash = '#/keys?as=containing&p=color'")?;
    browser.until_shown("1 key at revision").await?;
    browser.eval("location.hash = '#/changes?since=1'")?;
    expect_view(browser, "changes", "2 added").await?;
    browser.click("nav a", "Watch")?;
    browser.click("button", "Start")?;
    expect_view(browser, "watch", "Watching since revision").await?;
    for hidden_view in ["leases", "users"] {
        browser.click("nav a", "Metrics")?;
        browser.until_shown("All metrics of this member").await?;
        browser.eval(&format!("location.hash = '#/{hidden_view}'"))?;
        browser.until_shown("Your access").await?;
    }
    browser.click("nav a", "Metrics")?;
    expect_view(browser, "metrics", "All metrics of this member").await?;
    browser.click("nav a", "Runbooks")?;
    browser.until_shown("etcdMembersDown").await
}

/// The page explains a request for another tenant's keys without sending it.
async fn foreign_keys(browser: &Browser) -> Result<()> {
    for view in ["watch?p=billing/", "changes?p=billing/", "keys?p=billing/&k=billing/rate"] {
        browser.eval(&format!("location.hash = '#/{view}'"))?;
        let name = view.split('?').next();
        let is_open = format!("document.querySelector('main').dataset.view === {}", json!(name));
        browser.until(&is_open).await?;
        browser
            .until_shown("none of your roles allows this. shop may read the prefix shop/.")
            .await?;
    }
    browser.click("button", "New key…")?;
    browser.until("document.activeElement.name === 'key'").await?;
    browser.press(&format!("{}{}", keys::CONTROL, keys::ENTER))?;
    browser.click("dialog button", "Create")?;
    browser.until_shown("shop may write the prefix shop/.").await?;
    browser.press(&keys::ESCAPE.to_string())?;
    browser.until("!document.querySelector('dialog[open]')").await?;
    Ok(())
}
