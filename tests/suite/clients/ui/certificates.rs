//! The page on a port that requires client certificates, opened as `docs/tls.md` says.

use anyhow::{Context, Result};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;

use super::{no_complaints, turn_with};

const MANUAL: &str = include_str!("../../../../docs/tls.md");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver, openssl, pk12util"]
async fn the_page_opens_with_the_certificate_of_a_user() -> Result<()> {
    let mut cluster = Cluster::prepare_with_tls(1, &[], (true, false))?;
    let home = cluster.folder().to_owned();
    let run = |line: &str| printed::succeed(printed::shell(line)?.current_dir(&home));
    run("kvctl certs member m0 127.0.0.1")?;
    let variables = run("kvctl certs user root")?;
    let file = |flag: &str, name: &str| format!("--{flag}={}/certs/{name}", home.display());
    cluster.members[0].add_arguments(&[
        &file("cert-file", "m0.crt"),
        &file("key-file", "m0.key"),
        &file("trusted-ca-file", "ca.crt"),
        "--client-cert-auth",
    ]);
    cluster.start_all().await?;
    let url = cluster.members[0].client_url();
    run(&format!(
        "{variables}kvctl --endpoints={url} --command-timeout=60s put greeting hello"
    ))?;

    let pack = MANUAL
        .lines()
        .find(|line| line.starts_with("openssl pkcs12"));
    // A user would type the password, and import both files in the browser's settings.
    run(&format!(
        "{} -passout pass:secret
         mkdir -p .pki/nssdb
         certutil -d sql:.pki/nssdb -N --empty-password
         certutil -d sql:.pki/nssdb -A -t C,, -n ca -i certs/ca.crt
         pk12util -d sql:.pki/nssdb -i root.p12 -W secret",
        pack.context("the command in the manual")?
    ))?;
    let turn = turn_with(Some(&home)).await?;
    let browser = &turn.browser;
    // This is the name of a forwarded port.
    browser.open(&format!("{}/ui/", url.replace("127.0.0.1", "localhost")))?;
    browser
        .until("document.querySelectorAll('tbody .state.good').length === 1")
        .await?;
    browser.eval("location.hash = '#/keys?k=greeting'")?;
    browser.until_shown("hello").await?;
    no_complaints(browser)
}
