//! The view Watch lists each change once, through restarts and behind nginx.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::browser::Browser;
use kvd_tests::cluster::Cluster;
use kvd_tests::pki::Authority;
use kvd_tests::ports::Port;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use serde_json::json;
use tokio::net::TcpStream;

use super::users::sign_in;
use super::{fill_in, look, open_after, shows, turn};
use crate::kvctl_scripts::Shell;

/// Waits until the list has the changes with these values, oldest first, and no others.
async fn until_listed(browser: &Browser, values: impl Iterator<Item = usize>) -> Result<()> {
    let expected: Vec<String> = values.map(|value| value.to_string()).collect();
    let listed = "[...document.querySelectorAll('.events .preview')].map((e) => e.textContent)";
    browser.until(&format!("{listed}.reverse().join() === {}", json!(expected.join(",")))).await?;
    Ok(())
}

/// Starts nginx with TLS and its default proxy settings in front of all members.
async fn start_nginx(cluster: &Cluster, port: &Port) -> Result<Process> {
    let files = Authority::new("authority")?.member_files(cluster.folder())?;
    let servers: String = cluster
        .members
        .iter()
        .map(|it| format!("server {} max_fails=0;", it.client_address()))
        .collect();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
           access_log off; client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
           uwsgi_temp_path temp; scgi_temp_path temp;
           upstream members {{ {servers} }}
           server {{
             listen 127.0.0.1:{} ssl; ssl_certificate {}; ssl_certificate_key {};
             location /kvd/ {{ proxy_pass http://members/; }}
           }}
         }}",
        port.number(),
        files.cert,
        files.key
    );
    fs::write(cluster.folder().join("nginx.conf"), config)?;
    let mut nginx = Command::new("nginx");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(cluster.folder());
    let process = Process::start(nginx, cluster.folder(), "nginx.log")?;
    wait::until("nginx", DEADLINE, || async {
        TcpStream::connect(("127.0.0.1", port.number())).await.with_context(|| process.log())
    })
    .await?;
    Ok(process)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_watch_continues_after_a_restart_or_a_stop_and_marks_a_gap() -> Result<()> {
    let (turn, mut shell) = open_after("", "watch").await?;
    let browser = &turn.browser;
    fill_in(browser, "key", "app/").await?;
    browser.click("button", "Start")?;
    browser.until_shown("Watching since revision").await?;
    shell.run("kvctl put app/a 1")?;
    shell.0.members[0].terminate(DEADLINE).await?;
    shell.0.restart(0).await?;
    shell.run("kvctl put app/a 2")?;
    until_listed(browser, 1..=2).await?;

    browser.click("button", "Stop")?;
    shell.run("kvctl put app/a 3")?;
    browser.click("button", "Start")?;
    until_listed(browser, 1..=3).await?;
    ensure!(!shows(browser, "Gap")?);
    browser.click("button", "Stop")?;
    shell
        .run("kvctl put app/a lost; kvctl put app/a 4; kvctl compaction now; kvctl put app/a 5")?;
    browser.click("button", "Start")?;
    until_listed(browser, 1..=5).await?;
    browser.until_shown("Gap: changes from revision 5 until 6 may be missing").await?;
    look(browser, "watch-gap")?;

    browser.click("nav a", "Keys")?;
    browser.until_shown("1 key at revision").await?;
    browser.eval("history.back()")?;
    browser.until_shown("Watching since revision").await?;
    assert_eq!(browser.eval("document.querySelector('[name=key]').value")?, "app/");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_watch_continues_after_a_new_login() -> Result<()> {
    let (turn, shell) =
        open_after("kvctl user add root:old; kvctl auth enable", "watch?p=app/").await?;
    let browser = &turn.browser;
    sign_in(browser, "root", "old").await?;
    browser.until_shown("Watching since revision 1").await?;
    shell.run("kvctl put app/a 1 --user=root:old")?;
    until_listed(browser, 1..=1).await?;
    shell.run("echo new | kvctl user passwd root --interactive=false --user=root:old")?;
    browser.until_shown("Your session has ended").await?;
    shell.run("kvctl put app/a 2 --user=root:new")?;
    sign_in(browser, "root", "new").await?;
    until_listed(browser, 1..=2).await?;
    browser.until_shown("Watching since revision 1").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver, nginx"]
async fn a_reader_behind_nginx_misses_nothing_in_a_rolling_restart() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let mut shell = Shell(Cluster::start(3, &["--bcrypt-cost=4"]).await?);
    shell.run(
        "kvctl put app/a 0; kvctl user add root:pw; kvctl user add reader:pw; kvctl role add app
         kvctl role grant-permission app read app/ --prefix; kvctl user grant-role reader app
         kvctl auth enable",
    )?;
    let port = Port::reserve()?;
    let _nginx = start_nginx(&shell.0, &port).await?;
    browser.open(&format!("https://127.0.0.1:{}/kvd/ui/#/keys", port.number()))?;
    sign_in(browser, "reader", "pw").await?;
    browser.until_shown("Read only: reader has no permission").await?;
    ensure!(!shows(browser, "Delete")? && !shows(browser, "New key")?);
    browser.click(".detail a", "Watch")?;
    browser.until_shown("Watching since revision").await?;

    let urls = shell.0.client_urls();
    let put = |url: &str, value: usize| {
        format!("kvctl --endpoints={url} --user=root:pw put app/a {value}")
    };
    for index in 0..3 {
        shell.0.members[index].terminate(DEADLINE).await?;
        shell.run(&put(&urls[(index + 1) % 3], 2 * index + 1))?;
        shell.0.restart(index).await?;
        shell.run(&put(&urls[index], 2 * index + 2))?;
    }
    until_listed(browser, 1..=6).await?;

    for member in &mut shell.0.members {
        member.kill()?;
    }
    browser.until_shown("Interrupted: This member is not responding.").await?;
    ensure!(!shows(browser, "Bad Gateway")?);
    shell.0.start_all().await?;
    shell.run(&put(&urls[0], 7))?;
    until_listed(browser, 1..=7).await?;
    browser.click("nav a", "Keys")?;
    browser.until_shown("version 8, now").await
}
