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
