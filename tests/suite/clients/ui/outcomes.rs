//! The page reports what has happened: counts, lost answers, skipped work and full stores.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::wait::{self, DEADLINE};
use serde_json::json;

use super::users::sign_in;
use super::{get, look, lose_answer, no_complaints, open_after, put, review, shows, turn};
use crate::kvctl_scripts::Shell;

/// Holds the page's defragmentations until `release()`.
const HOLD: &str = "
const send = fetch;
const released = new Promise((resolve) => (window.release = resolve));
window.fetch = async (url, init) => {
  if (String(url).includes('defragment')) await released;
  return send(url, init);
};";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn the_charts_leave_out_the_calls_of_the_page() -> Result<()> {
    let (turn, shell) = open_after("", "cluster").await?;
    let browser = &turn.browser;
    let rates = "const api = await import(new URL('api.js', document.baseURI));
        await api.getJson('v1/members?findings');
        await api.call('kv/range', { key: 'YQ==' });
        await api.call('kv/range', { key: '' }).catch(() => {});
        const { history } = (await api.getJson('v1/history')).members[0];
        return history.age.at(-1) === 0 && [history.requests.at(-1), history.errors.at(-1)];";
    wait::until("an idle member", DEADLINE, || async {
        let rates = browser.run(rates)?;
        ensure!(rates == json!([0, 0]), "{rates}");
        Ok(())
    })
    .await?;
    wait::until("an application's calls", DEADLINE, || async {
        get(&shell.0.members[0].client_address(), "a")?;
        let rate =
            browser.eval("parseFloat(document.querySelector('.chart-value').textContent)")?;
        ensure!(rate.as_f64().is_some_and(|rate| rate > 0.0), "{rate}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn only_equal_bytes_are_called_the_same() -> Result<()> {
    let object = |kind: &str, manager: &str| {
        let metadata = json!({ "name": "a", "managedFields": [{ "manager": manager }] });
        json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata, "data": { "pw": "aHVudGVy" } })
            .to_string()
    };
    let (turn, shell) = open_after("", "keys").await?;
    let browser = &turn.browser;
    for (key, old, new, expected) in [
        ("json", r#"{"a":1}"#.to_owned(), "{\n  \"a\": 1\n}".to_owned(), "  \"a\": 1"),
        ("space", "ab".to_owned(), "a\u{200b}b".to_owned(), r"a\xe2\x80\x8bb"),
        ("map", object("ConfigMap", "helm"), object("ConfigMap", "flux"), "flux"),
        ("secret", object("Secret", "helm"), object("Secret", "flux"), "Show the stored bytes"),
    ] {
        put(&shell.0.members[0].client_address(), key, old)?;
        browser.eval(&format!("location.hash = '#/keys?k={key}'"))?;
        browser
            .until(&format!("document.querySelector('.keyname')?.textContent === '{key}'"))
            .await?;
        review(browser, &new).await?;
        let dialog = "document.querySelector('dialog').innerText";
        browser.until(&format!("{dialog}.includes({})", json!(expected))).await?;
        ensure!(!shows(browser, "The values are the same")?, "{key}");
        ensure!(key != "secret" || !shows(browser, "aHVudGVy")?, "the secret is shown");
        browser.click("dialog button", "Save")?;
        browser.until_shown("version 2, now").await?;
    }
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_lost_answer_is_called_unknown_and_read_again() -> Result<()> {
    let (turn, shell) =
        open_after("kvctl put app/a 1; kvctl put app/b 1", "keys?p=app/&k=app/a").await?;
    let browser = &turn.browser;
    review(browser, "2").await?;
    lose_answer(browser, "request_put")?;
    browser.click("dialog button", "Save")?;
    browser.until_shown("The outcome was unknown, so the key was read again.").await?;
    browser.until_shown("version 2, now").await?;

    for (place, action, answer, restored) in [
        (".detail button", "Delete…", "Delete", "1 key restored."),
        ("button", "Delete this folder…", "Delete 2 keys", "2 keys restored."),
    ] {
        browser.click(place, action)?;
        browser.until("document.querySelector('dialog')").await?;
        shell.run("for i in 1 2 3; do kvctl put other $i; done")?;
        lose_answer(browser, "request_delete_range")?;
        browser.click("dialog button", answer)?;
        browser.until_shown("The outcome is unknown.").await?;
        browser.click("#toasts button", "Undo")?;
        browser.until_shown(restored).await?;
        assert_eq!(shell.run("kvctl get --prefix app/ | xargs")?, "app/a 2 app/b 1\n");
    }
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_defragmentation_runs_once_and_names_whom_it_skips() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let mut cluster = Cluster::start(3, &[]).await?;
    cluster.move_leader(1).await?;
    cluster.members[2].kill()?;
    browser.open(&cluster.members[0].client_url())?;
    browser.until_shown("2 of 3 reachable").await?;
    browser.run(HOLD)?;
    browser.click("button", "Defragment…")?;
    browser.click("dialog button", "Defragment")?;
    browser.until_shown("1 of 2) is running").await?;
    browser.click("nav a", "Runbooks")?;
    browser.until_shown("etcdMembersDown").await?;
    browser.click("nav a", "Cluster")?;
    browser.until("document.querySelector('[data-action=Defragment]')?.disabled").await?;
    browser.eval("release()")?;
    browser.until_shown("Defragmented 2 of 3 members. Skipped m2").await?;
    browser.until("!document.querySelector('[data-action=Defragment]').disabled").await?;
    browser.until_shown("To transfer the leadership, open the web UI of the leader, m1").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_second_compaction_has_nothing_to_do() -> Result<()> {
    let (turn, _shell) = open_after("kvctl put a 1; kvctl compaction now", "cluster").await?;
    turn.browser.click("button", "Compact…")?;
    turn.browser.click("dialog button", "Compact")?;
    turn.browser.until_shown("There is nothing to compact").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_full_store_has_one_unit_and_points_to_the_buttons() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let shell = Shell(Cluster::start(1, &["--quota-backend-bytes=8000000"]).await?);
    let member = &shell.0.members[0];
    put(&member.client_address(), "small", "1")?;
    wait::closely_until("a full store", DEADLINE, || async {
        ensure!(put(&member.client_address(), "big", vec![b'x'; 500_000]).is_err());
        Ok(())
    })
    .await?;
    browser.open(&member.client_url())?;
    browser.until_shown("of 7.6 MiB").await?;
    ensure!(shows(browser, "of 7.63 MiB")? && !shows(browser, " MB")?);
    browser.until_shown("then use the buttons Compact and Defragment below").await?;
    look(browser, "full-store")?;
    browser.eval("location.hash = '#/keys?k=small'")?;
    review(browser, &"x".repeat(600_000)).await?;
    browser.click("dialog button", "Save")?;
    browser.until_shown("The store is full.").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_colon_in_a_name_does_not_end_a_headline() -> Result<()> {
    let script = "kvctl put 'app: x/a' 1; kvctl quota set 'app: x/' --keys=1";
    let (turn, _shell) = open_after(script, "cluster").await?;
    let headline =
        turn.browser.until("document.querySelector('.problems strong')?.innerText").await?;
    ensure!(headline.to_string().contains("the quota of 'app: x/' has 1 of 1 keys"), "{headline}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn signing_out_says_that_the_token_stays_valid() -> Result<()> {
    let (turn, shell) = open_after("kvctl user add root:pw; kvctl auth enable", "keys").await?;
    let browser = &turn.browser;
    sign_in(browser, "root", "pw").await?;
    browser.click("#user", "root")?;
    ensure!(shows(browser, "stays valid until it expires, or the password changes")?);
    let token = browser.eval("JSON.parse(sessionStorage['kvd.session']).token")?;
    let header = format!("Authorization: {}\r\n", token.as_str().context("a token")?);
    browser.click("dialog button", "Sign out")?;
    browser.until("sessionStorage.length === 0").await?;
    let address = shell.0.members[0].client_address();
    assert_eq!(http::request_with(&address, "GET", "/v1/members", &header, "")?.status, 200);
    shell.run("echo new | kvctl --user=root:pw user passwd root --interactive=false")?;
    assert_eq!(http::request_with(&address, "GET", "/v1/members", &header, "")?.status, 401);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_runbook_can_be_read_through_an_outage_without_a_login() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let mut shell = Shell(Cluster::start(2, &["--bcrypt-cost=4"]).await?);
    shell.run("kvctl user add root:pw; kvctl auth enable")?;
    shell.0.members[1].kill()?;
    browser.open(&format!("{}/ui/#/runbooks", shell.0.members[0].client_url()))?;
    browser.until_shown("etcdMembersDown").await?;
    browser.run("scrollTo(0, 3000);")?;
    // The page learns of the authentication once this call has failed.
    let calls =
        "performance.getEntriesByType('resource').filter((e) => e.name.endsWith('auth/status'))";
    browser
        .until(&format!("{calls}.length > 0 && !document.querySelector('#user').hidden"))
        .await?;
    assert_eq!(
        browser.eval("[scrollY, document.querySelectorAll('dialog').length]")?,
        json!([3000, 0])
    );

    shell.0.members[0].kill()?;
    browser.eval("location.hash = '#/runbooks?page=backup'")?;
    browser.until_shown("backup.md could not be loaded").await?;
    shell.0.spawn(0)?;
    browser.until("document.querySelector('.manual h1')").await?;
    ensure!(browser.eval("document.querySelector('dialog')")?.is_null());
    Ok(())
}
