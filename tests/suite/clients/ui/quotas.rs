//! The quotas on the view of the cluster.

use anyhow::Result;
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;

use super::{look, no_complaints, put, turn};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium, chromedriver"]
async fn a_quota_shows_its_usage_and_its_prefix_as_text() -> Result<()> {
    let turn = turn().await?;
    let browser = &turn.browser;
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    put(&member.client_address(), "<b>/1", "x")?;
    Kvctl::of(member).succeed(&[
        "quota",
        "set",
        "<b>/",
        "--keys=1",
        "--bytes=1MiB",
        "--warn-only",
    ])?;
    Kvctl::of(member).succeed("quota set shop/ --bytes=200MB")?;
    browser.open(&format!("{}/ui/#/cluster", member.client_url()))?;
    for text in ["<b>/", "warn only", "6 B of 1.05 MB", "1 of 1", "0 B of 200 MB"] {
        browser.until_shown(text).await?;
    }
    look(browser, "quotas")?;
    no_complaints(browser)
}
