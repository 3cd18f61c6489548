//! Members that are killed at each step of joining and leaving. A line in the log marks each step.

use anyhow::{Context, Result, ensure};
use kvd_tests::member::READY;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

use super::set::{Set, has, id_of, put};

/// Kills a member as soon as its log has `line`.
async fn kill_at(set: &mut Set, index: usize, line: &str) -> Result<()> {
    set.members[index].wait_log(line, DEADLINE).await?;
    set.members[index].kill()
}

/// Starts a member as an orchestrator would: once more if it ends because it was removed.
async fn come_back(set: &mut Set, index: usize) -> Result<()> {
    set.start(index)?;
    let Err(first) = set.members[index].wait_ready(DEADLINE).await else {
        return Ok(());
    };
    let ended =
        set.members[index].wait_exit(DEADLINE).await.with_context(|| format!("{first:#}"))?;
    ensure!(ended.success(), "{ended}: {}", set.members[index].log());
    set.start(index)?;
    set.members[index].wait_ready(DEADLINE).await
}

#[tokio::test]
async fn a_member_killed_at_each_step_of_joining_gets_there() -> Result<()> {
    let mut set = Set::new(4, &[])?;
    set.start_all(3).await?;
    set.wait_members(0, &["db-0", "db-1", "db-2"]).await?;
    set.show(&[0, 1, 2, 3])?;
    for line in [
        // The member was added and knows its ID.
        "joining the running cluster",
        // The ID is on its disk, and its log begins.
        "starting a member",
        " elected leader ",
        "published local member to cluster through raft",
        READY,
    ] {
        set.start(3)?;
        kill_at(&mut set, 3, line).await?;
        // The member must join with the state that is on its disk.
        set.start(3)?;
        let ready = set.members[3].wait_ready(DEADLINE).await;
        ready.with_context(|| format!("killed at {line:?}"))?;
        // Lose the disk, perhaps before the member has a vote. The next round begins with an empty
        // one.
        set.members[3].kill()?;
        std::fs::remove_dir_all(set.members[3].data_dir())?;
    }
    set.start(3)?;
    set.members[3].wait_ready(DEADLINE).await?;
    set.wait_members(0, &["db-0", "db-1", "db-2", "db-3"]).await?;
    Ok(())
}

/// The steps of leaving. Two members leave at once, and each is killed at one of the steps.
const LEAVING: [[&str; 2]; 3] = [
    ["this member is leaving the cluster permanently", "\"action\":\"leave\""],
    ["received signal; shutting down...", "leadership handed over"],
    ["the member has stopped", "this member is leaving the cluster"],
];

#[tokio::test]
async fn members_killed_while_they_leave_are_gone_and_come_back() -> Result<()> {
    killed_while_leaving(&LEAVING[..1]).await
}

#[tokio::test]
#[ignore = "takes half a minute, so only its first round runs by default: make slow-clusters"]
async fn members_killed_at_each_step_of_leaving_are_gone_and_come_back() -> Result<()> {
    killed_while_leaving(&LEAVING).await
}

async fn killed_while_leaving(rounds: &[[&str; 2]]) -> Result<()> {
    let all = ["db-0", "db-1", "db-2", "db-3", "db-4"];
    let mut set = Set::new(5, &[])?;
    set.add_replicas_file();
    set.start_all(5).await?;
    for lines in rounds {
        let before = set.wait_members(0, &all).await?;
        let last = format!("{:x}", id_of(&before, "db-4")?);
        wait::until("db-4 leads", DEADLINE, || async {
            let status = set.status(4)?;
            if status["leader"] != last {
                // Only the current leader does this. If none of them is, the next round tries
                // again.
                for member in &set.members {
                    drop(member.kvctl(&["move-leader", &last])?);
                }
            }
            ensure!(status["leader"] == last, "{status:#}");
            Ok(())
        })
        .await?;
        put(&set.members[0], lines[0]).await?;
        set.want(3)?;
        set.members[3].signal(Signal::TERM)?;
        set.members[4].signal(Signal::TERM)?;
        kill_at(&mut set, 3, lines[0]).await?;
        kill_at(&mut set, 4, lines[1]).await?;
        // The member has removed itself, or the leader has removed it as dead.
        let three = set.wait_members(0, &["db-0", "db-1", "db-2"]).await;
        three.with_context(|| format!("killed at {lines:?}"))?;
        put(&set.members[1], lines[1]).await?;
        set.want(5)?;
        come_back(&mut set, 3).await?;
        come_back(&mut set, 4).await?;
        let after = set.wait_members(0, &all).await?;
        for name in ["db-3", "db-4"] {
            ensure!(id_of(&after, name)? != id_of(&before, name)?, "{after:?}");
        }
        for key in lines {
            ensure!(has(&set.members[4], key).await?, "{key}");
        }
    }
    Ok(())
}

/// Removes a learner before any other member has contacted it. So no member can tell it.
#[tokio::test]
async fn a_member_removed_before_its_first_contact_joins_anew() -> Result<()> {
    let mut set = Set::new(2, &["--autopilot-bootstrap-expect=1"])?;
    set.start_all(1).await?;
    set.wait_members(0, &["db-0"]).await?;
    set.show(&[0, 1])?;
    // No peer reaches it, because nothing listens on its advertised port.
    set.members[1].add_arguments(&["--listen-peer-urls", "http://127.0.0.1:0"]);
    set.start(1)?;
    kill_at(&mut set, 1, "starting a member").await?;
    let added = super::set::list(&set.members[0]).await?;
    let learner = added.iter().find(|member| member.is_learner);
    let id = learner.with_context(|| format!("no learner: {added:?}"))?.id;
    let removed = set.members[0].kvctl(&["member", "remove", &format!("{id:x}")])?;
    ensure!(removed.status.success(), "{removed:?}");
    set.start(1)?;
    let ended = set.members[1].wait_exit(DEADLINE).await?;
    let log = set.members[1].log();
    ensure!(ended.success(), "{ended}: {log}");
    ensure!(log.contains("permanently removed from the cluster"), "{log}");
    let listen = set.members[1].peer_url();
    set.members[1].add_arguments(&["--listen-peer-urls", &listen]);
    set.start(1)?;
    set.members[1].wait_ready(DEADLINE).await?;
    let both = set.wait_members(0, &["db-0", "db-1"]).await?;
    ensure!(id_of(&both, "db-1")? != id, "{both:?}");
    Ok(())
}
