//! 300 Go clients with a password (`go/fleet`) lose nothing in a rolling restart, although five others keep
//! trying an old password. The members have default flags.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::Client;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};

use crate::go;

const READS: &str = r#"grpc_server_started_total{grpc_method="Range","#;

async fn configure(member: &Member, value: &'static str) -> Result<()> {
    let client = Client::builder([member.client_url()]).user("root", "root").build()?;
    client.set("app/config", value).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn a_fleet_with_a_password_rides_out_a_rolling_restart() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    go::add_users(&cluster, "readwrite")?;
    let mut fleet = Process::start(go::command("fleet", &cluster)?, cluster.folder(), "fleet.log")?;
    fleet.wait_log("registered", Duration::from_secs(180)).await?;
    for index in 0..3 {
        cluster.members[index].terminate(DEADLINE).await?;
        configure(&cluster.members[(index + 1) % 3], "continue").await?;
        cluster.restart(index).await?;
        wait::until("the clients return to the member", DEADLINE, || async {
            ensure!(cluster.members[index].metric(READS)? >= 100.0, "{}", fleet.log());
            Ok(())
        })
        .await?;
    }
    configure(&cluster.members[0], "stop").await?;
    ensure!(fleet.wait_exit(DEADLINE).await?.success(), "{}", fleet.log());
    Ok(())
}
