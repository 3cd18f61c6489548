//! All features at once: mTLS, authentication, a backup and traffic.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::production::{Production, TRAFFIC_KEY};
use kvd_tests::wait;

#[tokio::test]
async fn a_secured_cluster_serves_and_backs_up_its_traffic() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.cluster.leader().await?;
    ensure!(production.run("kvctl auth status")?.contains("true"));
    wait::until("traffic and a backup", Duration::from_secs(60), || async {
        ensure!(
            !production
                .run(&format!("kvctl get {TRAFFIC_KEY}"))?
                .is_empty()
        );
        production.run(&format!(
            "kvutl restore {} --data-dir restored",
            production.backup_url()
        ))
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn one_deletion_is_found_and_undone_after_a_compaction() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.run(
        "for key in a/1 a/2 b; do kvctl put app/$key old; done; kvctl compaction now
         kvctl del app/a/ --prefix; kvctl del app/b; kvctl put app/a/2 new",
    )?;
    let diff = production.run("kvctl diff app/ --from=1h 2>&1")?;
    ensure!(
        diff.contains("- app/b") && diff.contains("oldest revision"),
        "{diff}"
    );
    production.run("kvctl revert app/ --to=1h --yes 2>&1 | grep 'begins later'")?;

    let deletions = production.run("kvctl history app/ --deleted")?;
    let lines = Vec::from_iter(deletions.lines());
    ensure!(
        lines.len() == 2 && lines[1].ends_with("2 keys deleted: app/a/1, app/a/2"),
        "{deletions}"
    );
    let revision = lines[1].split([' ', ':']).nth(1).unwrap_or_default();
    let plan = production.run(&format!("kvctl revert app/ --undo={revision} --yes 2>&1"))?;
    ensure!(plan.contains("leave out app/a/2"), "{plan}");
    let port = production.cluster.members[0]
        .client_address()
        .replace("127.0.0.1", "");
    let keys = production.run(&format!("KVCTL_ENDPOINTS={port} kvctl get app/ --prefix"))?;
    assert_eq!(keys, "app/a/1\nold\napp/a/2\nnew\n");
    let last = production.run(
        "kvctl compaction $(kvctl del app/a/1 -w fields | awk '/Revision/ {print $3}')
         kvctl history app/ --deleted 2>&1",
    )?;
    ensure!(
        last.contains("1 key deleted: app/a/1") && last.contains("--from-backup"),
        "{last}"
    );
    assert_eq!(
        production.run("kvutl --version")?,
        production.run("kvutl version")?
    );
    Ok(())
}
