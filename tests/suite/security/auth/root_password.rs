//! `ETCD_ROOT_PASSWORD` closes a new cluster, and no other.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, DEADLINE};

use super::session::{CHEAP, PASSWORD, Session};

const VARIABLE: &str = "ETCD_ROOT_PASSWORD";

#[tokio::test(flavor = "multi_thread")]
async fn three_new_members_serve_no_client_without_a_login() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &CHEAP)?;
    let initial = cluster.initial_cluster().to_owned();
    let mut first_requests = Vec::new();
    for member in &mut cluster.members {
        member.set_variable(VARIABLE, PASSWORD);
        member.start(&initial)?;
        let address = member.client_address();
        first_requests.push(tokio::spawn(async move {
            let put = r#"{"key":"YQ=="}"#;
            let send = || http::request_within(DEADLINE, &address, "POST", "/v3/kv/put", "", put);
            wait::closely_until("an answer", DEADLINE, || async {
                tokio::task::block_in_place(send)
            })
            .await
        }));
    }
    for request in first_requests {
        let reply = request.await??;
        ensure!(reply.body.contains("user name is empty"), "{reply:?}");
    }
    for member in &cluster.members {
        Session::of(member, "root").await?.put("a", "b").await?;
        let unrecognized = format!(r#""environment-variable":"{VARIABLE}""#);
        ensure!(!member.log().contains(&unrecognized), "{}", member.log());
    }
    Ok(())
}

/// A restored snapshot has the state that a crash between two steps leaves: users, and no published member.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_continues_after_each_step_and_not_after_auth_disable() -> Result<()> {
    let source = Cluster::start(1, &CHEAP).await?;
    for (steps, is_closed) in [
        (&["user add root:pw"][..], true),
        (&["user grant-role root root"], true),
        (&["auth enable", "--user=root:pw auth disable"], false),
    ] {
        for &step in steps {
            Kvctl::patient(&source.members[0]).succeed(step)?;
        }
        let mut cluster = Cluster::prepare(1, &CHEAP)?;
        let file = cluster.folder().join("snapshot").display().to_string();
        Kvctl::patient(&source.members[0]).succeed(&format!("snapshot save {file}"))?;
        let restored = std::process::Command::new(kvd_tests::member::binary("kvutl")?)
            .args(["snapshot", "restore", &file, "--name=m0"])
            .args(["--initial-cluster", cluster.initial_cluster()])
            .args(["--initial-advertise-peer-urls", &cluster.members[0].peer_url()])
            .arg("--data-dir")
            .arg(cluster.members[0].data_dir())
            .checked_output()?;
        ensure!(restored.status.success(), "{restored:?}");
        cluster.members[0].set_variable(VARIABLE, PASSWORD);
        cluster.start_all().await?;
        let status = Kvctl::patient(&cluster.members[0]).succeed("auth status")?;
        ensure!(status.contains(&format!("Status: {is_closed}")), "{steps:?}: {status}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_open_cluster_stays_open_and_warns() -> Result<()> {
    for is_set_at_first in [false, true] {
        let mut cluster = Cluster::prepare(1, &CHEAP)?;
        let file = cluster.folder().join("password");
        std::fs::write(&file, "pw\n")?;
        if is_set_at_first {
            cluster.members[0].set_variable("ETCD_ROOT_PASSWORD_FILE", file.display());
        }
        cluster.start_all().await?;
        if is_set_at_first {
            Kvctl::patient(&cluster.members[0]).succeed("--user=root:pw auth disable")?;
        }
        cluster.members[0].kill()?;
        cluster.members[0].set_variable(VARIABLE, PASSWORD);
        cluster.restart(0).await?;
        Kvctl::patient(&cluster.members[0]).succeed("put a b")?;
        let log = cluster.members[0].log();
        ensure!(log.contains("is open") && log.contains("kvctl auth enable"), "{log}");
    }
    Ok(())
}
