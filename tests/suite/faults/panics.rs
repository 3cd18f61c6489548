//! A member whose state machine panics exits, so that the others can go on.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, Compare, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;

const SOON: Duration = Duration::from_secs(60);
const PAGE: usize = 4096;

/// The engine panics on a page of zeros. No further write follows, which would have shown openraft the panic.
#[tokio::test(flavor = "multi_thread")]
async fn a_panic_while_an_entry_is_applied_ends_the_process() -> Result<()> {
    let mut cluster =
        Cluster::start(1, &["--storage-engine=redb", "--storage-cache-bytes=1"]).await?;
    let client = Client::builder(cluster.client_urls()).build()?;
    let value = |number: usize| format!("value-{number:05}-{}", "x".repeat(900));
    for batch in 0..120 {
        let puts = (batch * 100..(batch + 1) * 100)
            .map(|number| Op::put(format!("key{number:05}"), value(number), PutOptions::new()));
        client.txn(Txn::new().and_then(puts)).await?;
    }
    cluster.members[0].terminate(SOON).await?;
    cluster.restart(0).await?;

    let generation = fs::read_dir(cluster.members[0].data_dir().join("member/store/db"))?.next();
    let mut zeroed = 0;
    for file in fs::read_dir(generation.context("a generation")??.path())? {
        let path = file?.path();
        let (content, file) = (
            fs::read(&path)?,
            fs::OpenOptions::new().write(true).open(&path)?,
        );
        for (number, page) in content.chunks(PAGE).enumerate() {
            if page.windows(12).any(|window| window == b"value-01500-") {
                std::os::unix::fs::FileExt::write_all_at(
                    &file,
                    &[0; PAGE],
                    (number * PAGE) as u64,
                )?;
                zeroed += 1;
            }
        }
    }
    ensure!(zeroed > 0, "the value is in no page");
    let txn = Txn::new()
        .when([Compare::value("key01500").equal("v")])
        .or_else([Op::put("k", "v", PutOptions::new())]);
    ensure!(client.txn(txn).await.is_err());
    let status = cluster.members[0].wait_exit(SOON).await?;
    let log = cluster.members[0].log();
    ensure!(
        !status.success() && log.contains("the state machine panicked"),
        "{log}"
    );
    Ok(())
}
