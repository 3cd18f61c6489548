//! The member that leads after a failover or a handover, with mixed election timeouts and mixed versions.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::pauses::{Timing, repeat_if_paused};
use kvd_tests::programs;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

/// Returns the indexes of three members, in the order of their IDs.
async fn order_by_id(cluster: &Cluster) -> Result<[usize; 3]> {
    let mut ids = Vec::new();
    for member in &cluster.members {
        ids.push(member.status().await?.header.context("a header")?.member_id);
    }
    let mut indexes = [0, 1, 2];
    indexes.sort_by_key(|index| ids[*index]);
    Ok(indexes)
}

/// Makes `leader` lead, and waits until all members reach each other and have the same log.
async fn settle(cluster: &Cluster, leader: usize) -> Result<()> {
    cluster.move_leader(leader).await?;
    wait::until("a quiet cluster", DEADLINE, || async {
        let last = cluster.members[leader].status().await?.raft_index;
        for member in &cluster.members {
            ensure!(member.status().await?.raft_applied_index == last);
        }
        // `doctor` waits for the connections of a member that has just started.
        let output = cluster.members[leader].kvctl(&["doctor"])?;
        let findings = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(findings.contains("3 members"), "{findings}");
        ensure!(
            !findings.contains("cannot reach") && !findings.contains("timeout differs"),
            "{findings}"
        );
        Ok(())
    })
    .await
}

/// Waits until `member` knows a leader after `term`. Returns the leader's term, and true if `member` leads.
async fn next_leader(member: &Member, term: u64, deadline: Duration) -> Result<(u64, bool)> {
    wait::closely_until("the next leader", deadline, || async {
        let status = member.status().await?;
        ensure!(status.raft_term > term && status.leader != 0);
        let id = status.header.context("a header")?.member_id;
        Ok((status.raft_term, status.leader == id))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_longer_election_timeout_leads_only_if_no_other_can() -> Result<()> {
    repeat_if_paused(fail_over_beside_an_arbiter).await
}

async fn fail_over_beside_an_arbiter() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let [arbiter, first, second] = order_by_id(&cluster).await?;
    cluster.members[arbiter].terminate(DEADLINE).await?;
    // Its own timers end after the deadline of each election.
    cluster.members[arbiter].add_arguments(&["--election-timeout=50000"]);
    cluster.restart(arbiter).await?;
    for signal in [Signal::KILL, Signal::TERM, Signal::STOP] {
        settle(&cluster, first).await?;
        let term = cluster.members[first].status().await?.raft_term;
        cluster.members[first].signal(signal)?;
        let (_, leads) =
            next_leader(&cluster.members[second], term, DEADLINE / 2).await.context(Timing)?;
        ensure!(leads, anyhow!("the arbiter leads after {signal:?}").context(Timing));
        cluster.members[first].kill()?;
        cluster.restart(first).await?;
    }

    settle(&cluster, first).await?;
    let term = cluster.members[first].status().await?.raft_term;
    cluster.members[second].kill()?;
    cluster.members[first].signal(Signal::TERM)?;
    ensure!(next_leader(&cluster.members[arbiter], term, DEADLINE).await.context(Timing)?.1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn this_build_and_a_release_vote_for_each_other_without_a_timeout() -> Result<()> {
    let release = programs::released()?.join("kvd");
    for is_candidate_released in [true, false] {
        let mut cluster = Cluster::start_program(Some(&release), 3, &[]).await?;
        let [candidate, _, old] = order_by_id(&cluster).await?;
        for index in 0..3 {
            let member = &mut cluster.members[index];
            member.terminate(DEADLINE).await?;
            let is_released = (index == candidate) == is_candidate_released;
            member.set_program(is_released.then_some(&release));
            // A voter that kept its lease would miss the deadline.
            member.add_arguments(&["--election-timeout=50000"]);
            cluster.restart(index).await?;
        }
        // Each handover and the failover need a vote of the other version.
        settle(&cluster, old).await?;
        settle(&cluster, candidate).await?;
        settle(&cluster, old).await?;
        let term = cluster.members[old].status().await?.raft_term;
        cluster.members[old].kill()?;
        let candidate = &cluster.members[candidate];
        ensure!(next_leader(candidate, term, DEADLINE / 2).await? == (term + 1, true));
        ensure!(candidate.kvctl(&["put", "key", "value"])?.status.success());
    }
    Ok(())
}
