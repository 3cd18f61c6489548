//! An undo touches only the change that it names, and either completes or says how to finish it.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, DeleteOptions, GetOptions, Op, PutOptions, Txn};
use kvd_tests::browser::Browser;
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::users::sign_in;
use super::{look, lose_answer, no_complaints, open_after, shows, turn};
use crate::kvctl_scripts::Shell;

const FOLDER: &str = "it's $a/";
const KEYS: usize = 120;

/// Holds the page's second write until `release(true)`, or fails it at `release(false)`.
const GATE: &str = "
const send = fetch;
let writes = 0;
window.release = null;
window.fetch = async (url, init) => {
  const isWrite = String(init.body).includes('request_put');
  if (isWrite && writes === 1) {
    window.fetch = send;
    if (!(await new Promise((resolve) => (window.release = resolve)))) throw new Error('cut');
  }
  const response = await send(url, init);
  if (isWrite && (await response.clone().json()).succeeded) writes++;
  return response;
};";

/// Another client, and the keys that the store must have after the undo.
struct Model {
    client: Client,
    values: BTreeMap<String, String>,
    random: StdRng,
}

impl Model {
    /// Writes keys inside and outside of the folder, and returns the revision.
    async fn write(&mut self, numbers: impl Iterator<Item = usize>, bytes: usize) -> Result<i64> {
        let value = self.random.random::<u32>().to_string() + &"x".repeat(bytes);
        let keys =
            numbers.map(|number| format!("{}{number:03}", if number < 200 { FOLDER } else { "" }));
        let values = BTreeMap::from_iter(keys.map(|key| (key, value.clone())));
        let puts = values.iter().map(|(key, value)| Op::put(key, value, PutOptions::new()));
        let response = self.client.txn(Txn::new().and_then(puts)).await?;
        self.values.extend(values);
        Ok(response.header.unwrap_or_default().revision)
    }

    async fn write_at_random(&mut self) -> Result<i64> {
        let numbers =
            [0..50, 60..KEYS - 2, KEYS..200, 200..300].map(|range| self.random.random_range(range));
        self.write(numbers.into_iter(), 0).await
    }

    async fn missing_keys(&self) -> Result<usize> {
        let response = self.client.get("", GetOptions::new().prefix()).await?;
        for kv in &response.kvs {
            let key = str::from_utf8(&kv.key)?;
            ensure!(self.values.get(key).is_some_and(|value| kv.value == *value), "{key} is wrong");
        }
        Ok(self.values.len() - response.kvs.len())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn undos_beside_another_writer_match_a_model() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let cluster = Cluster::start(1, &["--max-txn-ops=60"]).await?;
    let member = &cluster.members[0];
    let mut model = Model {
        client: Client::builder(cluster.client_urls()).build()?,
        values: BTreeMap::new(),
        random: StdRng::seed_from_u64(kvd_base::seed::seed()),
    };
    for (numbers, bytes) in [(0..60, 0), (60..118, 0), (118..119, 800_000), (119..KEYS, 800_000)] {
        model.write(numbers, bytes).await?;
    }
    printed::at(member, r#"kvctl put "it's \$a/lock" 1 --ttl=1h"#)?;
    browser.open(&format!("{}/ui/", member.client_url()))?;

    delete_and_begin_undo(browser, &mut model, KEYS + 1).await?;
    browser.click("nav a", "Watch")?;
    browser.until_shown("Undoing: 69 of 120 keys left").await?;
    browser.eval("release(true)")?;
    browser.until_shown("118 keys restored. Skipped 1 key with a lease. Skipped 2 keys").await?;
    assert_eq!(model.missing_keys().await?, 0);
    browser.click("button", "Dismiss")?;

    delete_and_begin_undo(browser, &mut model, KEYS + 1).await?;
    browser.eval("release(false)")?;
    browser.until_shown("The undo stopped with up to 70 of 121 keys left").await?;
    look(browser, "undo-stopped")?;
    browser.reload()?;
    finish_in_a_shell(browser, &mut model).await?;

    let revision = model.write_at_random().await?;
    model.client.delete(FOLDER, DeleteOptions::new().prefix()).await?;
    browser.eval(&format!("location.hash = \"#/changes?p={FOLDER}&since={revision}\""))?;
    browser.click("button", "Restore the deleted keys…")?;
    model.write(70..71, 0).await?;
    browser.click("dialog button", "Restore")?;
    browser.until_shown("Skipped 1 key that existed again: it's $a/070").await?;
    assert_eq!(model.missing_keys().await?, 0);
    browser.click("button", "Dismiss")?;

    a_single_key(browser, &model.client).await?;
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn the_view_changes_only_restores_and_prints_a_command_for_the_rest() -> Result<()> {
    let (turn, shell) = open_after(
        "kvctl put old/a a; kvctl put old/b b; kvctl put old/lock 1 --ttl=1h; kvctl put size 1
         kvctl mv old/a new/; kvctl del old/ --prefix; kvctl put size 2",
        "changes?since=5",
    )
    .await?;
    let browser = &turn.browser;
    browser.until_shown("1 added, 3 removed, 1 changed").await?;
    ensure!(!shows(browser, "Undo these changes")?);
    browser.click("button", "Restore the deleted keys…")?;
    browser.click("dialog button", "Restore")?;
    browser.until_shown("2 keys restored. Skipped 1 key with a lease.").await?;
    let all = "kvctl get --prefix '' | xargs";
    assert_eq!(shell.run(all)?, "new/a a old/a a old/b b size 2\n");
    browser.until_shown("1 added, 1 removed, 1 changed").await?;
    let command = browser.eval("document.querySelector('main pre').innerText.trim()")?;
    shell.run(&format!("{} --yes", command.as_str().context("a command")?))?;
    assert_eq!(shell.run(all)?, "old/a a old/b b size 1\n");
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn an_undo_and_its_link_survive_a_reload_and_restore_only_that_revision() -> Result<()> {
    let script = "for key in a b c; do kvctl put app/$key old; done; kvctl del app/c";
    let (turn, shell) = open_after(script, "keys?p=app/").await?;
    let browser = &turn.browser;
    browser.click("button", "Delete this folder…")?;
    browser.click("dialog button", "Delete 2 keys")?;
    browser.until_shown("2 keys deleted.").await?;
    shell.run("kvctl put app/b later; kvctl put app/d later; kvctl del app/d")?;
    browser.reload()?;
    browser.click("#toasts a", "Show revision 6")?;
    browser.until_shown("0 added, 2 removed, 0 changed").await?;
    browser.click("#toasts button", "Undo")?;
    browser.until_shown("1 key restored. Skipped 1 key that existed again").await?;
    let all = "kvctl get --prefix '' | xargs";
    assert_eq!(shell.run(all)?, "app/a old app/b later\n");

    shell.run("kvctl del app/a")?;
    browser.reload()?;
    browser.click("button", "Restore the deleted keys…")?;
    ensure!(browser.eval("document.querySelector('#toasts').innerText")? == "");
    browser.click("dialog button", "Restore")?;
    browser.until_shown("1 key restored.").await?;
    assert_eq!(shell.run(all)?, "app/a old app/b later\n");
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_stopped_undo_continues_after_a_reload() -> Result<()> {
    let (turn, shell) = open_after("kvctl put app/a old", "keys?p=app/").await?;
    let browser = &turn.browser;
    browser.click("button", "Delete this folder…")?;
    browser.click("dialog button", "Delete 1 key")?;
    browser.until_shown("1 key deleted.").await?;
    lose_answer(browser, "count_only")?;
    browser.click("#toasts button", "Undo")?;
    browser.until_shown("The undo stopped").await?;
    browser.reload()?;
    browser.click("#toasts button", "Continue")?;
    browser.until_shown("1 key restored.").await?;
    assert_eq!(shell.run("kvctl get app/a --print-value-only")?, "old\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_tenant_without_a_prefix_can_finish_an_undo() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let shell = Shell(Cluster::start(1, &["--bcrypt-cost=4", "--max-txn-ops=3"]).await?);
    shell.run(
        "for key in a b c d m; do kvctl put $key 1; done; kvctl del a z; kvctl put one 1
         kvctl user add root:pw; kvctl user add team:pw; kvctl role add team; kvctl user grant-role team team
         for keys in 'a m' one; do kvctl role grant-permission team readwrite $keys; done; kvctl auth enable",
    )?;
    browser.open(&format!("{}/ui/#/changes?since=6", shell.0.members[0].client_url()))?;
    sign_in(browser, "team", "pw").await?;
    browser.click("button", "Restore the deleted keys…")?;
    lose_answer(browser, "request_put")?;
    browser.click("dialog button", "Restore")?;
    browser.until_shown("The undo stopped with up to 4 of 4 keys left").await?;
    browser.click("#toasts button", "Dismiss")?;
    browser.until_shown("1 removed").await?;
    let command = browser.eval("document.querySelector('main pre').innerText.trim()")?;
    let command = command.as_str().context("a command")?;
    shell.expect(&format!("{command} --yes --password=pw"), 0, "reverted 1 key")?;

    browser.eval("location.hash = '#/keys?k=one'")?;
    browser.click(".detail button", "Delete…")?;
    browser.click("dialog button", "Delete")?;
    lose_answer(browser, "request_put")?;
    browser.click("#toasts button", "Undo")?;
    let command = finishing_command(browser).await?;
    browser.click("#toasts button", "Continue")?;
    browser.until_shown("1 key restored.").await?;
    shell.expect(
        &format!("kvctl del one --user=team:pw; {command} --password=pw"),
        0,
        "reverted 1 key",
    )?;
    let keys = shell.run("kvctl get a z --keys-only --user=root:pw")?;
    ensure!(keys.split_whitespace().eq(["a", "b", "c", "d", "one"]), "{keys}");
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_page_below_a_path_does_not_name_the_root_of_its_proxy() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("kvctl put one 1")?;
    let url = shell.0.members[0].client_url();
    browser.open(&format!("{url}/ui/#/keys?k=one"))?;
    browser.click(".detail button", "Delete…")?;
    // The page keeps sending its calls to the address from which it was loaded.
    browser.run("history.replaceState(null, '', '/test/ui/' + location.hash);")?;
    browser.click("dialog button", "Delete")?;
    lose_answer(browser, "request_put")?;
    browser.click("#toasts button", "Undo")?;
    browser.until_shown("replace CLIENT_URLS").await?;
    let command = finishing_command(browser).await?;
    ensure!(!command.contains(&url), "{command}");
    let command = command.replace("CLIENT_URLS", &url);
    shell.expect(&format!("kvctl del one; {command}"), 0, "reverted 1 key")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn the_button_writes_nothing_to_another_cluster_at_the_same_address() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let mut shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("kvctl put one 1")?;
    browser.open(&format!("{}/ui/#/keys?k=one", shell.0.members[0].client_url()))?;
    browser.click(".detail button", "Delete…")?;
    browser.click("dialog button", "Delete")?;
    browser.until_shown("deleted at revision 3").await?;
    shell.0.members[0].kill()?;
    std::fs::remove_dir_all(shell.0.members[0].data_dir())?;
    shell.0.restart(0).await?;
    shell.run("kvctl put one retired; kvctl put other 1; kvctl del one")?;
    browser.click("#toasts button", "Undo")?;
    browser.until_shown("Revision 3 did not delete these keys here").await?;
    shell.expect("kvctl get one --fail-if-missing", 7, "")?;
    Ok(())
}

pub(super) async fn finishing_command(browser: &Browser) -> Result<String> {
    let command = browser.until("document.querySelector('#toasts pre')?.innerText.trim()").await?;
    Ok(format!("KVCTL_ENDPOINTS=unix:none {} --yes", command.as_str().context("a command")?))
}

async fn delete_and_begin_undo(browser: &Browser, model: &mut Model, keys: usize) -> Result<()> {
    browser.eval(&format!("location.hash = \"#/keys?p={FOLDER}\""))?;
    browser.click("button", "Delete this folder…")?;
    browser.click("dialog button", &format!("Delete {keys} keys"))?;
    browser.until_shown("keys deleted.").await?;
    model.write_at_random().await?;
    browser.run(GATE)?;
    browser.click("#toasts button", "Undo")?;
    browser.until("window.release !== null").await?;
    Ok(())
}

async fn finish_in_a_shell(browser: &Browser, model: &mut Model) -> Result<()> {
    let line = finishing_command(browser).await?;
    model.write_at_random().await?;
    ensure!(model.missing_keys().await? > 0);
    printed::succeed(&mut printed::shell(&line)?)?;
    assert_eq!(model.missing_keys().await?, 0);
    browser.click("button", "Dismiss")
}

/// Deletes and restores a key, and edits it with a lease whose ID looks like a time.
async fn a_single_key(browser: &Browser, client: &Client) -> Result<()> {
    client.put("one", "first", PutOptions::new()).await?;
    browser.eval("location.hash = '#/keys?as=containing&p=ONE'")?;
    browser.until_shown("only names, in their exact case").await?;
    browser.eval("location.hash = '#/keys?p=one&k=one'")?;
    browser.click(".detail button", "Delete…")?;
    browser.click("dialog button", "Delete")?;
    browser.click("#toasts button", "Undo")?;
    browser.until_shown("1 key restored.").await?;
    browser.until("document.querySelector('.value')?.innerText.trim() === 'first'").await?;
    client.lease_grant(900, 0x1d).await?;
    client.put("one", "second", PutOptions::new().lease(0x1d)).await?;
    browser.click(".detail .notice button", "Reload")?;
    browser.until_shown("by lease 000000000000001d").await?;
    for (version, input, seconds) in
        [(3, None, 900), (4, Some("1d"), 86_400), (5, Some("600"), 600)]
    {
        browser.press_until("e", "document.querySelector('dialog[open]') !== null").await?;
        if let Some(text) = input {
            browser.eval(&format!("document.querySelector('[name=lease]').value = '{text}'"))?;
        }
        browser.click("dialog button", "Review…")?;
        browser.click("dialog button", "Save")?;
        browser.until_shown(&format!("version {version}, now")).await?;
        let lease = client.get("one", GetOptions::new()).await?.kvs[0].lease;
        assert_eq!(client.lease_time_to_live(lease, false).await?.granted_ttl, seconds);
    }
    Ok(())
}
