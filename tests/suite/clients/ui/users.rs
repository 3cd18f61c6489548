//! The page with users and TLS.

use anyhow::{Result, ensure};
use kvd_tests::browser::{Browser, keys};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::pki::Authority;
use serde_json::json;

use super::{look, no_complaints, turn};

/// Makes two users. Root may do everything. Alice may read keys that begin with `/app/`, and has
/// one key of her own.
fn make_users(member: &Member, authority: &str) -> Result<()> {
    for line in [
        "put /app/name value",
        "put /secret hidden",
        "user add root:rootpw",
        "user grant-role root root",
        "role add readers",
        "role grant-permission readers read /app/ --prefix",
        "role grant-permission readers readwrite /own",
        "user add alice:alicepw",
        "user grant-role alice readers",
        "auth enable",
    ] {
        Kvctl::of(member).flags(&["--cacert", authority]).succeed(line)?;
    }
    Ok(())
}

pub(super) async fn sign_in(browser: &Browser, user: &str, password: &str) -> Result<()> {
    browser.until("document.querySelector('dialog[open] [name=user]')").await?;
    browser.eval("(document.querySelector('[name=user]').value = '', document.querySelector('[name=password]').value = '', document.querySelector('[name=user]').focus(), true)")?;
    browser.press(&format!("{user}{}{password}{}", keys::TAB, keys::ENTER))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn users_sign_in_over_tls_and_do_what_they_may() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let folder = tempfile::tempdir()?;
    let files = Authority::new("authority")?.member_files(folder.path())?;
    let ca = files.authority;
    let line = ["--cert-file", &files.cert, "--key-file", &files.key, "--bcrypt-cost", "4"];
    let mut cluster = Cluster::prepare_with_tls(1, &line, (true, false))?;
    cluster.start_all().await?;
    let member = &cluster.members[0];
    make_users(member, &ca)?;

    browser.open(&format!("{}/ui/", member.client_url()))?;
    browser.until("document.querySelector('dialog[open] [name=user]')").await?;
    look(browser, "sign-in")?;
    sign_in(browser, "alice", "wrong").await?;
    browser.until_shown("authentication failed, invalid user ID or password").await?;
    sign_in(browser, "alice", "alicepw").await?;
    browser.until("document.querySelectorAll('tbody tr').length === 1").await?;
    browser.until("document.querySelector('#user').textContent === 'alice'").await?;
    what_a_reader_sees(browser).await?;
    who_am_i(browser).await?;

    // With a single prefix, the view opens there.
    Kvctl::of(member)
        .flags(&["--cacert", &ca])
        .succeed("--user=root:rootpw role revoke-permission readers /own")?;
    browser.eval("location.hash = '#/keys'")?;

    // The session survives a reload, but only in this tab.
    browser.reload()?;
    browser.until("document.querySelector('#user').textContent === 'alice'").await?;
    browser.until("document.querySelectorAll('.keylist li').length === 1").await?;
    ensure!(browser.eval("localStorage.length")? == json!(0), "no token is kept for ever");

    the_session_ends(browser, member, &ca).await?;
    root_writes(browser).await?;
    no_complaints(browser)
}

async fn what_a_reader_sees(browser: &Browser) -> Result<()> {
    browser.click("nav a", "Keys")?;
    browser.until_shown("alice may read:").await?;
    browser.until("!document.body.innerText.includes('Permission denied')").await?;
    look(browser, "keys-denied")?;
    browser.click("main a", "the prefix /app/")?;
    browser.until("document.querySelectorAll('.keylist li').length === 1").await?;
    browser.click(".keylist .name", "name")?;
    browser.until_shown("Read only: alice has no permission to write this key.").await?;
    let buttons = browser.eval("[...document.querySelectorAll('.detail button')].some((b) => /Edit|Delete/.test(b.textContent))")?;
    ensure!(buttons == json!(false), "a reader is offered to write");
    look(browser, "key-read-only")?;
    // The page refuses a key that the user may not write.
    browser.press("n")?;
    browser.until("document.activeElement.name === 'key'").await?;
    browser.press("new")?;
    browser.press(&format!("{}{}", keys::CONTROL, keys::ENTER))?;
    browser
        .until("document.querySelector('dialog h2').textContent === 'Review the change'")
        .await?;
    browser.press(&keys::ENTER.to_string())?;
    browser.until("document.querySelector('dialog [role=alert]:not([hidden])')?.textContent.startsWith('Permission denied')").await?;
    browser.press(&keys::ESCAPE.to_string())?;
    browser.click("button", "Discard")?;
    browser.until("!document.querySelector('dialog[open]')").await?;
    browser.eval("location.hash = '#/watch?k=/secret'")?;
    browser.until_shown("Permission denied: none of your roles allows this.").await
}

async fn who_am_i(browser: &Browser) -> Result<()> {
    browser.click("#user", "alice")?;
    browser.until_shown("readers").await?;
    browser.until_shown("the prefix /app/").await?;
    look(browser, "who-am-i")?;
    browser.click("button", "Close")
}

/// Checks that the page shows the login form when a token is no longer valid, and that the user's
/// work continues afterwards.
async fn the_session_ends(browser: &Browser, member: &Member, ca: &str) -> Result<()> {
    browser.eval("location.hash = '#/keys?p=/app/&k=/app/name'")?;
    browser.until_shown("Read only").await?;
    // A new password invalidates the tokens of the old one.
    let url = member.client_url();
    let line = ["--endpoints", &url, "--cacert", ca, "--user", "root:rootpw"];
    let change = ["user", "passwd", "alice", "--interactive=false"];
    Kvctl::default().flags(&line).input("changed\n").succeed(&change)?;
    browser.press("r")?;
    browser.until_shown("Your session has ended. Please sign in again.").await?;
    look(browser, "session-ended")?;
    sign_in(browser, "alice", "changed").await?;
    browser.until("!document.querySelector('dialog[open]')").await?;
    browser.until_shown("Read only").await
}

async fn root_writes(browser: &Browser) -> Result<()> {
    browser.click("#user", "alice")?;
    browser.click("button", "Sign out")?;
    sign_in(browser, "root", "rootpw").await?;
    browser.until("document.querySelector('#user').textContent === 'root'").await?;
    browser.until("[...document.querySelectorAll('.detail button')].some((b) => b.textContent === 'Delete…')").await?;
    browser.press("d")?;
    browser.until("document.activeElement.textContent === 'Cancel'").await?;
    browser.click("button", "Delete")?;
    browser.until_shown("was deleted at revision").await?;
    users_and_roles(browser).await
}

/// Makes a role with a permission, gives it to a new user, and takes the old one away.
async fn users_and_roles(browser: &Browser) -> Result<()> {
    browser.click("nav a", "Users")?;
    browser.until_shown("read the prefix /app/").await?;
    look(browser, "users")?;
    let shows =
        |text: &str| format!("document.querySelector('main').innerText.includes({})", json!(text));
    browser.click("button", "New role…")?;
    browser.press(&format!("jobs{}", keys::ENTER))?;
    browser.until(&format!("!document.querySelector('dialog') && {}", shows("jobs"))).await?;
    browser.click("[aria-label='New permission for jobs']", "Permission…")?;
    browser.eval("(document.querySelector('dialog [name=key]').value = '/jobs/', true)")?;
    browser.click("dialog button", "Grant")?;
    browser.until_shown("read the prefix /jobs/").await?;
    browser.click("button", "New user…")?;
    browser.press(&format!("bob{}bobpw{}", keys::TAB, keys::ENTER))?;
    browser.until(&format!("!document.querySelector('dialog') && {}", shows("bob"))).await?;
    browser.eval("(() => { const s = document.querySelector('[aria-label=\"Grant bob a role\"]'); s.value = 'jobs'; s.dispatchEvent(new Event('change')); return true; })()")?;
    browser.click("main button", "Grant")?;
    browser
        .until("document.querySelector('[aria-label=\"Revoke the role jobs from bob\"]')")
        .await?;
    browser.eval("(document.querySelector('[aria-label=\"Revoke the role readers from alice\"]').click(), true)")?;
    browser
        .until("!document.querySelector('[aria-label=\"Revoke the role readers from alice\"]')")
        .await?;
    Ok(())
}
