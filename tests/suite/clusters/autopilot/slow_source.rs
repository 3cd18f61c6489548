//! The source of the desired number of members is slow, silent or refuses, while members stop.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::pki::Authority;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

use super::set::{Set, list, put};
use super::wanted::{Answer, Wanted};

const GAVE_UP: &str = "stopping without leaving the cluster";

async fn start() -> Result<(Wanted, Set)> {
    let wanted = Wanted::serve(3).await?;
    let mut set = Set::new(3, &["--autopilot-desired-replicas-url", &wanted.url])?;
    set.start_all(3).await?;
    set.wait_members(0, &["db-0", "db-1", "db-2"]).await?;
    Ok((wanted, set))
}

async fn until_status_has(set: &Set, field: &str, text: &str) -> Result<()> {
    wait::closely_until(field, DEADLINE, || async {
        let status = set.status(0)?;
        ensure!(status[field].to_string().contains(text), "{status:#}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_leave_although_the_source_fails_and_is_then_slow() -> Result<()> {
    let (wanted, mut set) = start().await?;
    wanted.answer(Answer::Status(503));
    for index in [1, 2] {
        set.members[index].signal(Signal::TERM)?;
    }
    set.members[2].wait_log("returned 503", DEADLINE).await?;
    wanted.answer(Answer::After(Duration::from_secs(4), 1));
    for index in [1, 2] {
        set.members[index].wait_exit(DEADLINE).await?;
    }
    put(&set.members[0], "alone").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_ends_the_wait_at_once() -> Result<()> {
    let (wanted, mut set) = start().await?;
    wanted.answer(Answer::Status(403));
    set.members[2].terminate(Duration::from_secs(15)).await?;
    let log = set.members[2].log();
    ensure!(log.contains(GAVE_UP) && log.contains("403"), "{log}");
    Ok(())
}

/// The number may have been raised again, so neither the member nor the leader may act on the last one.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_leaves_or_is_removed_while_the_source_is_silent() -> Result<()> {
    let (wanted, mut set) = start().await?;
    wanted.set(2);
    for member in &set.members {
        member.wait_log(r#""desired_replicas":2"#, DEADLINE).await?;
    }
    wanted.answer(Answer::Never);
    set.members[2].terminate(DEADLINE).await?;
    ensure!(set.members[2].log().contains(GAVE_UP));
    until_status_has(&set, "desired_error", "no answer").await?;
    // The leader would remove the member after two seconds of silence.
    tokio::time::sleep(Duration::from_secs(4)).await;
    ensure!(list(&set.members[0]).await?.len() == 3);

    wanted.set(2);
    set.wait_members(0, &["db-0", "db-1"]).await.map(drop)
}

/// The API accepts connections and never answers, which times out as dropped packets do.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_blocked_kubernetes_api_is_reported_while_the_member_stays_ready() -> Result<()> {
    const POD: &str = r#"
        account=/var/run/secrets/kubernetes.io/serviceaccount
        mount -t tmpfs pod /var/run; mkdir -p $account
        echo token >$account/token; echo "$API_CA" >$account/ca.crt
        exec "$0" "$@""#;
    let api = std::net::TcpListener::bind("127.0.0.1:0")?;
    let mut set = Set::new(1, &["--autopilot-bootstrap-expect=1"])?;
    set.start_all(1).await?;
    let member = &mut set.members[0];
    member.terminate(DEADLINE).await?;
    member.add_arguments(&["--autopilot-statefulset=kvd/db"]);
    member.run_under(["unshare", "--mount", "sh", "-ec", POD].map(String::from).into());
    member.set_variable("API_CA", Authority::new("api")?.pem());
    member.set_variable("KUBERNETES_SERVICE_HOST", "127.0.0.1");
    member.set_variable("KUBERNETES_SERVICE_PORT", api.local_addr()?.port());
    set.start_all(1).await?;

    let member = &set.members[0];
    let line = member.wait_log_line("number of members cannot be read", DEADLINE).await?;
    ensure!(line.contains("Kubernetes API") && line.contains("network policy"), "{line}");
    let (code, findings) = Kvctl::patient(member).code_and_text("doctor")?;
    ensure!(
        code == Some(1) && findings.contains("replica count from statefulset kvd/db"),
        "{findings}"
    );
    ensure!(http::get(&member.client_address(), "/readyz")?.status == 200);
    Ok(())
}
