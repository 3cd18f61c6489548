//! Event streams and waits during quiet times, outages and password changes.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

use super::curl::Curl;
use super::{basic, event_names};

#[tokio::test]
#[ignore = "needs curl"]
async fn an_event_source_gets_an_outage_as_an_event() -> Result<()> {
    let mut cluster = Cluster::start(2, &[]).await?;
    let curl = Curl::new(&cluster);
    let mut stream = curl.open("/a?watch")?;
    stream.wait_log("id: 1\n", DEADLINE).await?;
    cluster.members[1].kill()?;
    stream.wait_exit(DEADLINE).await?;
    assert_eq!(event_names(&stream.log()), "error");
    let answer = curl.get(200, "/a?watch|Accept: text/event-stream|Last-Event-ID: 1")?;
    assert_eq!(answer.header("content-type")?, "text/event-stream; charset=utf-8");
    let text = String::from_utf8(answer.body)?;
    ensure!(
        text.starts_with("event: error\n") && text.ends_with("\"status\":503}\nid: 1\n\n"),
        "{text}"
    );
    curl.get(503, "/a?watch")?;
    curl.get(503, "/a?wait=1s|Accept: text/event-stream")?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_quiet_watch_resumes_after_a_compaction() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let curl = Curl::new(&cluster);
    let mut stream = curl.open("/quiet?watch")?;
    stream.wait_log("id: 1\n", DEADLINE).await?;
    printed::at(&cluster.members[0], "kvctl put a 1; kvctl put a 2; kvctl compaction now")?;
    stream.wait_log("id: 3\n", DEADLINE).await?;
    // Node's eventsource ignores an ID without data.
    for revision in [1, 3] {
        let event = format!("event: progress\ndata: {{\"revision\":{revision}}}\nid: {revision}\n");
        ensure!(stream.log().contains(&event), "{}", stream.log());
    }
    curl.get(410, "/quiet?watch|Accept: text/event-stream|Last-Event-ID: 1")?;
    curl.put("quiet", "1")?;
    curl.open("/quiet?watch|Last-Event-ID: 3")?.wait_log("event: put", DEADLINE).await
}

#[tokio::test]
#[ignore = "needs curl"]
async fn frequent_progress_does_not_suppress_the_heartbeat() -> Result<()> {
    let cluster = Cluster::start(1, &["--watch-progress-notify-interval=1s"]).await?;
    let curl = Curl::new(&cluster);
    let revision = curl.put("a", "1")?;
    let mut stream = curl.open(&format!("/a?watch&revision={revision}"))?;
    stream.wait_log("\n\n:\n\n", DEADLINE).await
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_stream_that_a_compaction_overtakes_starts_over() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let curl = Curl::new(&cluster);
    let mut stream = curl.open("/a?watch&initial")?;
    stream.wait_log("event: synced", DEADLINE).await?;
    stream.signal(Signal::STOP)?;
    // More than the sockets and the watcher's outbox hold.
    for _ in 0..40 {
        curl.put("a", vec![0xff; 1_000_000])?;
    }
    let last = curl.put("a", "last")?;
    printed::at(&cluster.members[0], "kvctl compaction now")?;
    stream.signal(Signal::CONT)?;
    stream.wait_log(&format!("id: {last}\n"), DEADLINE).await?;
    let events = event_names(&stream.log());
    ensure!(events.ends_with("put reset put synced"), "{events}");
    Ok(())
}

async fn wait_for_watchers(member: &Member, count: u8) -> Result<()> {
    wait::until("the number of watchers", DEADLINE, || async {
        ensure!(member.metric("etcd_debugging_mvcc_watcher_total")? == f64::from(count));
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_wait_ends_with_its_client_but_outlives_its_token() -> Result<()> {
    let cluster = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    let curl = Curl::new(&cluster);
    let abandoned = curl.open("/a?wait=1h")?;
    wait_for_watchers(member, 1).await?;
    drop(abandoned);
    wait_for_watchers(member, 0).await?;

    printed::at(
        member,
        "kvctl user add root:pw; kvctl user grant-role root root; kvctl auth enable",
    )?;
    let mut waiting = curl.open(&basic("/a?wait=1h", "root:pw"))?;
    wait_for_watchers(member, 1).await?;
    printed::at(
        member,
        "export KVCTL_USER=root:pw; echo pw | kvctl user passwd root --interactive=false; kvctl put a new",
    )?;
    waiting.wait_exit(DEADLINE).await?;
    assert_eq!(waiting.log(), "new");
    Ok(())
}
