//! eetcd, the Erlang client of RabbitMQ and EMQX. It decodes one message per HTTP/2 frame, and matches
//! trailers literally. `make eetcd` installs it, and `erlang/client.escript` makes the calls.

use std::time::Duration;

use anyhow::Result;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::process::Process;
use kvd_tests::production::{Production, ROOT_PASSWORD};
use kvd_tests::wait::DEADLINE;
use rustix::process::Signal;

use crate::logins::holders::shell;
use crate::watches::{self, Watcher};

/// Runs a scenario of the script against the first member.
fn start(cluster: &Cluster, scenario: &str) -> Result<Process> {
    let mut command =
        shell(&format!(r#"exec escript "$SOURCES/erlang/client.escript" {scenario}"#));
    command.env("KVD_PORT", watches::port(&cluster.members[0])?);
    Process::start(command, cluster.folder(), "eetcd.log")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Erlang and eetcd: make eetcd"]
async fn a_watcher_sees_each_event_once() -> Result<()> {
    let run = r#"escript "$SOURCES/erlang/client.escript" watch"#;
    watches::check(&[Watcher { name: "eetcd", install: "command -v escript", run }]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Erlang and eetcd: make eetcd"]
async fn a_lease_is_renewed_after_a_stall() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let mut client = start(&cluster, "lease")?;
    client.wait_log("renewing\n", DEADLINE).await?;
    // Several renewals queue up, and the member then answers them together.
    cluster.members[0].pause()?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.members[0].signal(Signal::CONT)?;
    client.wait_log("kept the lease\n", DEADLINE).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Erlang and eetcd: make eetcd"]
async fn a_candidate_learns_that_it_has_won() -> Result<()> {
    let cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    start(&cluster, "campaign")?.wait_log("elected\n", DEADLINE).await
}

/// eetcd calls `Status` before it logs in, so it needs a client certificate as well as its password.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Erlang and eetcd: make eetcd"]
async fn a_client_logs_in_again_when_its_token_has_ended() -> Result<()> {
    let production = Production::start(&[LONG_ELECTION_TIMEOUT]).await?;
    let mut client = start(&production.cluster, &format!("login {ROOT_PASSWORD}"))?;
    client.wait_log("logged in again\n", DEADLINE).await
}
