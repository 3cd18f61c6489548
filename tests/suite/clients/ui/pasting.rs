//! The IDs, revisions and commands that a page shows work as copied, in the page and in `kvctl`.

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, GetOptions, PutOptions};
use kvd_tests::browser::Browser;
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::{self, DEADLINE};

use super::undo::finishing_command;
use super::{no_complaints, turn};
use crate::kvctl_scripts::Shell;

/// Opens a view, and returns the first group of `pattern` in its text.
async fn copy(browser: &Browser, view: &str, pattern: &str) -> Result<String> {
    browser.eval(&format!("location.hash = '#/{view}'"))?;
    let text = browser.until(&format!("document.body.innerText.match(/{pattern}/)?.[1]")).await?;
    Ok(text.as_str().context("a text")?.to_owned())
}

fn paste(browser: &Browser, field: &str, text: &str) -> Result<()> {
    browser.run(&format!(
        "const field = document.querySelector('[name={field}]');
         field.value = '{text}';
         field.dispatchEvent(new Event('input'));"
    ))?;
    Ok(())
}

async fn start_with_backup(folder: &tempfile::TempDir) -> Result<Shell> {
    let flag = format!("--backup-to=file://{}", folder.path().display());
    Ok(Shell(Cluster::start(1, &[&flag]).await?))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn ids_and_revisions_are_accepted_as_shown() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let folder = tempfile::tempdir()?;
    let shell = start_with_backup(&folder).await?;
    let url = shell.0.members[0].client_url();
    let client = Client::builder([&url]).request_timeout(DEADLINE).build()?;
    shell.run(r#"seq 1100 | sed 's/.*/{"key":"z\/&","value":"a b"}/' | kvctl import"#)?;
    wait::until("a backup", DEADLINE, || async { shell.run("kvctl backup now") }).await?;
    browser.open(&format!("{url}/ui/"))?;
    for (view, pattern) in [
        ("cluster", r"Revision\s+([\d,]+)"),
        ("cluster", r"Newest\s+revision ([\d,]{3,}\d)"),
        ("keys?p=z/", r"at revision ([\d,]*\d)"),
        ("changes?since=1100", r"to ([\d,]{4,})"),
    ] {
        let revision = copy(browser, view, pattern).await?;
        shell.expect(&format!("kvctl get z/1 --rev={revision}"), 0, "a b")?;
        copy(browser, "keys?p=z/1100&k=z/1100", "(Created)").await?;
        paste(browser, "revision", &revision)?;
        browser.click("button", "Search")?;
        browser.until(&format!("location.hash.includes('r={revision}')")).await?;
    }
    let member = copy(browser, "cluster", r"this member\s+(\w+)").await?;
    let peer_url = shell.0.members[0].peer_url();
    shell.run(&format!("kvctl member update {member} --peer-urls={peer_url}"))?;

    // The first two IDs look like times.
    for id in [0x1d, 0x600, -0x2a, 0x694d_7a3b_0000_0001] {
        client.lease_grant(900, id).await?;
        client.put(format!("held{id}"), "", PutOptions::new().lease(id)).await?;
        let lease =
            copy(browser, &format!("keys?k=held{id}"), &format!(r"by lease (\S*{:x})\b", id.abs()))
                .await?;
        shell.run(&format!("kvctl put other '' --lease={lease}"))?;
        assert_eq!(client.get("other", GetOptions::new()).await?.kvs[0].lease, id);
        copy(browser, &format!("leases?id={lease}"), r"^(?=[^]*Granted)[^]*\n(1 (of \d )?lease)")
            .await?;
        assert_eq!(browser.eval("document.querySelector('tbody th').innerText")?, lease);

        copy(browser, "keys?k=z/1", "(Created)").await?;
        browser.click(".detail button", "Edit…")?;
        browser.until("document.querySelector('dialog [name=lease]') !== null").await?;
        paste(browser, "lease", &lease)?;
        browser.click("dialog button", "Review…")?;
        browser.click("dialog button", "Save")?;
        browser.until_shown(&format!("by lease {lease}")).await?;
    }
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn an_undo_after_a_compaction_has_a_working_command_or_a_reason() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let folder = tempfile::tempdir()?;
    let shell = start_with_backup(&folder).await?;
    shell.run("for key in a b c; do kvctl put $key old; done")?;
    wait::until("a backup", DEADLINE, || async { shell.run("kvctl backup now") }).await?;
    delete_two_selected_keys(browser, &shell).await?;
    shell.run("kvctl del c; kvctl backup now")?;
    copy(browser, "changes?p=c&since=5", "(1 removed)").await?;
    browser.click("button", "Restore the deleted keys…")?;
    shell.run("kvctl compaction now")?;
    browser.click("dialog button", "Restore")?;
    shell.expect(&finishing_command(browser).await?, 0, "reverted 1 key")?;
    browser.click("#toasts button", "Dismiss")?;
    browser.click("#toasts button", "Undo")?;
    finishing_command(browser).await?;
    browser.reload()?;
    shell.expect(&finishing_command(browser).await?, 0, "reverted 2 keys")?;
    assert_eq!(shell.run("kvctl get a z --print-value-only")?, "old\nold\nold\n");

    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run("for key in a b c; do kvctl put $key old; done")?;
    delete_two_selected_keys(browser, &shell).await?;
    shell.run("kvctl compaction now")?;
    browser.click("#toasts button", "Undo")?;
    browser.until_shown("No command can finish it, because this member has no continuous").await?;
    browser.click("#toasts button", "Dismiss")?;
    notices_leave_room_on_a_phone(browser)
}

/// Deletes `a` and `b` with the keyboard, while `c` is open.
async fn delete_two_selected_keys(browser: &Browser, shell: &Shell) -> Result<()> {
    browser.open(&format!("{}/ui/#/keys?k=c", shell.0.members[0].client_url()))?;
    browser.until("document.querySelectorAll('.keylist input').length === 3").await?;
    browser.run(
        "for (const key of 'ab') document.querySelector(`[aria-label='Select ${key}']`).click();",
    )?;
    browser.press_until("d", "document.querySelector('dialog[open]') !== null").await?;
    browser.click("dialog button", "Delete 2 keys")?;
    browser.until_shown("2 keys deleted").await
}

fn notices_leave_room_on_a_phone(browser: &Browser) -> Result<()> {
    browser.resize(390, 844)?;
    let verdict = browser.run(
        "const { offerUndo } = await import(new URL('undo.js', document.querySelector('script[type=module]').src));
         const deletion = { revision: '9', entries: [{ name: new Uint8Array([97]) }], keys: 1 };
         for (let i = 0; i < 7; i++) offerUndo(`key ${i} was deleted at revision 9.`, [deletion]);
         const place = document.getElementById('toasts');
         const oldest = place.lastChild.querySelector('button');
         oldest.scrollIntoView();
         const { x, y } = oldest.getBoundingClientRect();
         return [place.children.length, place.offsetHeight < innerHeight / 4, document.elementFromPoint(x + 5, y + 5) === oldest];",
    )?;
    ensure!(verdict == serde_json::json!([7, true, true]), "{verdict}");
    browser.screenshot("undo-notices-narrow")
}
