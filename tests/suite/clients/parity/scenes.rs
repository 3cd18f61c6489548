//! Plays each scene on three members of etcd, then of kvd, and judges every client.
//!
//! kvd fails if a client gets more errors than the same client of etcd, or if an acknowledged put or its
//! event is missing. Times are only reported.
//! `KVD_SCENE` picks the scenes whose names contain it.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{MemberAddRequest, MemberRemoveRequest, RangeRequest};
use kvd_tests::cluster::{Cluster, READY_DEADLINE};
use kvd_tests::member::Member;
use kvd_tests::programs::etcd;
use kvd_tests::relay::Network;
use kvd_tests::requests::{self, put};
use kvd_tests::{http, wait};

use super::clients::Pace::{Paused, Quick, Slow};
use super::clients::Work::{self, Bulk, Compact, Lease, List, Small, Snapshot, Watch};
use super::clients::{LENGTH, LISTED, Tally};
use crate::bounds::{fill, list};

/// The trouble in a scene. Member 0 leads at first.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// These members have slow syncs, in the words of strace's `inject`. Go ignores preloaded libraries.
    Syncs(&'static [usize], &'static str),
    /// This member can dial the others, but they cannot dial it.
    OneWay(usize),
    /// Member 2 is replaced, and the leader is killed as soon as the new member serves.
    Replacement,
}

/// A writer of up to 10 MB a second.
const STEADY: Work = Bulk { loops: 20, bytes: 100_000 };
const CROWD: Work = Bulk { loops: 500, bytes: 4_000 };
const LARGE: Work = Bulk { loops: 4, bytes: 1_000_000 };

/// Name, fault, and the special clients of member 1. Each member that stays also has two ordinary ones.
const SCENES: [(&str, Fault, &[Work]); 9] = [
    ("slow disks", Fault::Syncs(&[0, 1, 2], "100ms"), &[CROWD]),
    ("uneven disks", Fault::Syncs(&[0, 1, 2], "25ms:when=1+10"), &[STEADY]),
    ("slow follower", Fault::Syncs(&[2], "300ms"), &[STEADY]),
    (
        "slow readers",
        Fault::None,
        &[List(Slow), List(Paused), Snapshot(Slow), Snapshot(Paused), Snapshot(Quick), Compact],
    ),
    ("slow watchers", Fault::None, &[STEADY, Watch(Quick), Watch(Slow), Watch(Paused)]),
    ("bulk loads", Fault::None, &[CROWD, LARGE, List(Quick)]),
    ("one-way leader", Fault::OneWay(0), &[]),
    ("one-way follower", Fault::OneWay(2), &[]),
    ("replacement", Fault::Replacement, &[]),
];

async fn start(program: Option<&Path>, fault: Fault) -> Result<(Cluster, Option<Network>)> {
    let mut cluster = Cluster::prepare(3, &[])?;
    let network = match fault {
        Fault::OneWay(_) => Some(Network::between(&mut cluster, Duration::ZERO).await?),
        _ => None,
    };
    let initial_cluster = cluster.initial_cluster().to_owned();
    for (index, member) in cluster.members.iter_mut().enumerate() {
        if let Fault::Syncs(members, delay) = fault
            && members.contains(&index)
        {
            let strace = "strace -D -f -qq --seccomp-bpf -o /dev/null -e trace=fdatasync";
            let strace = format!("{strace} -e inject=fdatasync:delay_exit={delay}");
            member.run_under(strace.split(' ').map(str::to_owned).collect());
        }
        member.set_program(program);
        member.start(&initial_cluster)?;
    }
    if let Some(network) = &network {
        network.meet(&cluster);
    }
    cluster.start_all().await?;
    cluster.move_leader(0).await?;
    Ok((cluster, network))
}

async fn replace(cluster: &mut Cluster, program: Option<&Path>) -> Result<()> {
    let id = cluster.members[2].status().await?.header.context("a header")?.member_id;
    let mut new = Member::new("m2", &cluster.folder().join("new"))?;
    let members = cluster.members[0].cluster().await?;
    // Both refuse a change until the members have been connected for a while.
    wait::closely_until("the removal", READY_DEADLINE, || async {
        Ok(members.clone().member_remove(MemberRemoveRequest { id }).await?)
    })
    .await?;
    wait::closely_until("the addition", READY_DEADLINE, || async {
        let request = MemberAddRequest { peer_ur_ls: vec![new.peer_url()], is_learner: false };
        Ok(members.clone().member_add(request).await?)
    })
    .await?;
    let old_url = cluster.members[2].peer_url();
    new.set_program(program);
    new.add_arguments(&["--initial-cluster-state=existing"]);
    new.start(&cluster.initial_cluster().replace(&old_url, &new.peer_url()))?;
    new.wait_ready(READY_DEADLINE).await?;
    cluster.members[2] = new;
    cluster.members[0].kill()
}

async fn play(
    program: Option<&Path>,
    fault: Fault,
    clients: &[(usize, Work)],
) -> Result<Vec<Tally>> {
    let (mut cluster, network) = start(program, fault).await?;
    let mut kv = cluster.members[1].kv().await?;
    if clients.iter().any(|(_, work)| matches!(work, List(_))) {
        fill(&mut kv, LISTED, 10_000).await?;
    }
    // Chance decides which requests are in flight when a link or a leader fails.
    let retries = matches!(fault, Fault::OneWay(_) | Fault::Replacement);
    let (ending, end) = tokio::sync::watch::channel(false);
    let mut runs = Vec::new();
    for (number, (member, work)) in clients.iter().enumerate() {
        let channel = cluster.members[*member].channel().await?;
        runs.push(work.run(number, channel, retries, end.clone()));
    }
    let trouble = async {
        match (fault, &network) {
            (Fault::OneWay(member), Some(network)) => network.stop_relay(Some(member)),
            (Fault::Replacement, _) => replace(&mut cluster, program).await?,
            _ => {}
        }
        tokio::time::sleep(LENGTH).await;
        anyhow::Ok(ending.send_replace(true))
    };
    let (_, tallies) = tokio::try_join!(trouble, async { Ok(join_all(runs).await) })?;
    let all = RangeRequest { keys_only: true, ..requests::range("a", "z") };
    let pairs = kv.range(all).await?.get_ref().decode_kvs()?;
    let stored: HashSet<_> = pairs.into_iter().map(|pair| pair.key).collect();
    for key in tallies.iter().flat_map(|tally| &tally.keys) {
        ensure!(stored.contains(key.as_bytes()), "{key} is lost");
    }
    Ok(tallies)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make parity"]
async fn kvd_serves_every_client_that_etcd_serves() -> Result<()> {
    let filter = std::env::var("KVD_SCENE").unwrap_or_default();
    let scenes: Vec<_> = SCENES.into_iter().filter(|it| it.0.contains(&filter)).collect();
    ensure!(!scenes.is_empty(), "no scene has {filter:?} in its name");
    let mut failures = Vec::new();
    for (name, fault, special) in scenes {
        println!("{name}: served rounds and the slowest one, kvd / etcd");
        let staying = if fault == Fault::Replacement { 1..2 } else { 0..3 };
        let ordinary = staying.flat_map(|member| [(member, Small), (member, Lease)]);
        let clients: Vec<_> = ordinary.chain(special.iter().map(|work| (1, *work))).collect();
        let expected = play(Some(&etcd()?), fault, &clients).await.context("etcd")?;
        let actual = play(None, fault, &clients).await.context("kvd")?;
        for (((member, work), kvd), etcd) in clients.iter().zip(actual).zip(expected) {
            let remark = if kvd.slowest > 2 * etcd.slowest { ", over twice etcd's" } else { "" };
            println!(
                "  m{member} {work:?}: {} / {}, {:.0?} / {:.0?}{remark}",
                kvd.served, etcd.served, kvd.slowest, etcd.slowest
            );
            if kvd.errors.len() + etcd.errors.len() > 0 {
                println!("    errors: {:?} / {:?}", kvd.errors, etcd.errors);
            }
            let is_unserved = kvd.served == 0 && etcd.served > 0;
            let is_worse =
                is_unserved || kvd.errors.values().sum::<usize>() > etcd.errors.values().sum();
            if is_worse && fault == Fault::OneWay(*member) {
                println!(
                    "    a limit in docs/compatibility.md: the leader cannot dial this member"
                );
            } else if is_worse {
                failures.push(format!("{name}: m{member} {work:?}"));
            }
        }
    }
    ensure!(failures.is_empty(), "only etcd serves {failures:#?}");
    Ok(())
}

/// The limit that the one-way scenes allow for.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_none_can_dial_refuses_and_is_not_ready() -> Result<()> {
    let (cluster, network) = start(None, Fault::OneWay(0)).await?;
    let network = network.context("a network")?;
    let member = &cluster.members[0];
    let kv = member.kv().await?;
    network.stop_relay(Some(0));
    // A request that waits for a leader ends with a timeout instead.
    wait::closely_until("the refusals", 2 * READY_DEADLINE, || async {
        let write = kv.clone().put(put("a", "")).await.err();
        let read = kv.clone().range(list()).await.err();
        for error in [write, read] {
            let error = error.context("the member serves")?;
            ensure!(WireError::of(&error) == Some(WireError::NoLeader), "{error}");
        }
        Ok(())
    })
    .await?;
    let address = member.client_address();
    let probe = move || http::request_within(READY_DEADLINE, &address, "GET", "/readyz", "", "");
    assert_eq!(tokio::task::spawn_blocking(probe).await??.status, 503);
    network.stop_relay(None);
    wait::closely_until("a write", READY_DEADLINE, || async {
        kv.clone().put(put("a", "")).await?;
        Ok(())
    })
    .await
}
