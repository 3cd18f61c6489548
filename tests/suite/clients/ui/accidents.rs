//! No single key press or click grants access, deletes too much, or loses an edit.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::browser::keys;

use super::keyboard::tab_to;
use super::users::sign_in;
use super::{fill_in, look, no_complaints, open_after, review, shows};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn choosing_a_role_does_not_grant_it() -> Result<()> {
    let script = format!("kvctl user add bob:pw; kvctl role add {}", "x".repeat(300));
    let (turn, shell) = open_after(&script, "users").await?;
    let browser = &turn.browser;
    browser.until("document.querySelector('main select')").await?;
    browser.run("document.querySelector('main select').focus();")?;
    browser.press("r")?;
    tab_to(browser, "Grant")?;
    browser.press(&keys::ENTER.to_string())?;
    browser.until("document.activeElement.textContent === 'Cancel'").await?;
    ensure!(!shell.run("kvctl user get bob")?.contains("root"));
    tab_to(browser, "Grant")?;
    browser.press(&keys::ENTER.to_string())?;
    browser.until_shown("Role root granted to bob: done.").await?;

    shell.run(&format!("kvctl user grant-role bob {}", "x".repeat(300)))?;
    browser.reload()?;
    browser.until("document.querySelectorAll('main .tag').length === 2").await?;
    let fits = "[...document.querySelectorAll('main button')]
        .every((button) => button.getBoundingClientRect().right <= innerWidth)";
    ensure!(browser.eval(fits)? == true, "a long role name hides buttons");
    look(browser, "long-role")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn losing_access_or_granting_every_key_needs_an_answer() -> Result<()> {
    let (turn, shell) = open_after(
        "kvctl role add app; kvctl role grant-permission app readwrite app/ --prefix
         for user in root ann; do kvctl user add $user:pw; kvctl user grant-role $user root; done
         kvctl auth enable",
        "users",
    )
    .await?;
    let browser = &turn.browser;
    sign_in(browser, "ann", "pw").await?;
    let access = "kvctl --user=root:pw role get app; kvctl --user=root:pw user get ann";
    let before = shell.run(access)?;
    browser.until("!document.querySelector('dialog')").await?;
    browser.click("button", "Permission…")?;
    fill_in(browser, "kind", "WRITE").await?;
    for (prefix, warning) in [("app/", "app loses that read access"), ("", "covers every key")] {
        fill_in(browser, "key", prefix).await?;
        browser.click("dialog button", "Grant")?;
        browser.until_shown(warning).await?;
        browser.click("dialog button", "Cancel")?;
        browser.until("document.querySelectorAll('dialog').length === 1").await?;
    }
    browser.click("dialog button", "Cancel")?;
    browser.click("[aria-label='Revoke the role root from root']", "×")?;
    browser.until_shown("the user root must exist and keep the role root").await?;
    browser.click("[aria-label='Revoke the role root from ann']", "×")?;
    browser.until_shown("You will lose full access").await?;
    assert_eq!(shell.run(access)?, before);
    browser.click("dialog button", "Revoke")?;
    browser.until_shown("Role root revoked from ann: done.").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_conflict_outlasts_a_second_enter_or_click() -> Result<()> {
    let (turn, shell) = open_after("kvctl put one old", "keys?k=one").await?;
    let browser = &turn.browser;
    review(browser, "mine").await?;
    shell.run("kvctl put one theirs")?;
    browser.press(&keys::ENTER.to_string())?;
    browser.until_shown("Changed by somebody else").await?;
    browser.press(&keys::ENTER.to_string())?;
    browser.until_shown("Lines with - are theirs, and lines with + are yours.").await?;
    look(browser, "conflict")?;

    browser.click("dialog button", "Review against revision 3")?;
    shell.run("kvctl put one theirs-again")?;
    browser.double_click("dialog .primary", Duration::from_millis(250))?;
    browser.until_shown("Review against revision 4").await?;
    shell.expect("kvctl get one", 0, "theirs-again")?;
    no_complaints(browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn cancel_and_reload_ask_before_they_discard_an_edit() -> Result<()> {
    let (turn, _shell) = open_after("kvctl put one old", "keys?k=one").await?;
    let browser = &turn.browser;
    // The driver answers the browser's own question by itself.
    let asks = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))";
    browser.click(".detail button", "Edit…")?;
    browser.until("document.activeElement.name === 'value'").await?;
    ensure!(browser.eval(asks)? == false, "there is no edit yet");
    browser.press("new")?;
    ensure!(browser.eval(asks)? == true, "a reload loses the edit");
    browser.click("dialog button", "Cancel")?;
    browser.click("dialog button", "Discard")?;
    browser.until(&format!("!document.querySelector('dialog') && !{asks}")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn only_a_real_folder_can_be_deleted() -> Result<()> {
    let (turn, _shell) =
        open_after("kvctl put web/a 1; kvctl put webhooks/a 1", "keys?p=web").await?;
    let browser = &turn.browser;
    browser.until_shown("2 keys at revision").await?;
    ensure!(!shows(browser, "Delete this folder")?);
    browser.eval("location.hash = '#/keys?p=web/'")?;
    browser.click("button", "Delete this folder…")?;
    browser.until_shown("1 key will be deleted").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_new_password_can_be_shown() -> Result<()> {
    let (turn, _shell) = open_after("kvctl user add root:pw", "users").await?;
    let browser = &turn.browser;
    for form in ["New user…", "Password…"] {
        browser.click("button", form)?;
        tab_to(browser, "shown")?;
        browser.press(" ")?;
        browser.until("document.querySelector('[name=password]').type === 'text'").await?;
        browser.click("dialog button", "Cancel")?;
        browser.until("!document.querySelector('dialog')").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_value_keeps_its_line_ends() -> Result<()> {
    let script = "kvctl put ini 'a\r\nb'; kvctl put mixed 'a\r\nb\nc'";
    let (turn, shell) = open_after(script, "keys?k=ini").await?;
    let browser = &turn.browser;
    review(browser, "a\nb\nC:\\temp\\new").await?;
    browser.click("dialog button", "Save")?;
    browser.until_shown("version 2, now").await?;
    assert_eq!(shell.run("kvctl get ini --print-value-only")?, "a\r\nb\r\nC:\\temp\\new\n");
    browser.click(".keylist .name", "mixed")?;
    browser.until("document.querySelector('.keyname').textContent === 'mixed'").await?;
    browser.click(".detail button", "Edit…")?;
    browser.until_shown("This text is escaped.").await?;
    assert_eq!(browser.eval("document.querySelector('textarea').value")?, "a\\r\nb\nc");
    Ok(())
}
