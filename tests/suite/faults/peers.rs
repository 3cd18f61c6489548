//! Callers on the peer port that are no members of this cluster.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::programs;
use kvd_tests::wait::{self, DEADLINE};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

/// Returns the paths of all RPCs between members.
fn peer_rpcs() -> Vec<String> {
    let mut paths = Vec::new();
    let mut service = "";
    for line in include_str!("../../../crates/api/proto/peer.proto").lines() {
        match Vec::from_iter(line.trim().split([' ', '(']))[..] {
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => paths.push(format!("/kvdpeerpb.{service}/{name}")),
            _ => {}
        }
    }
    paths
}

/// Sends an empty message, and returns the error.
async fn refusal(
    member: &Member,
    path: &str,
    headers: &[(&'static str, String)],
) -> Result<Status> {
    let mut client = Grpc::new(Channel::from_shared(member.peer_url())?.connect().await?);
    let mut request = Request::new(());
    for (name, value) in headers {
        request.metadata_mut().insert(*name, value.parse()?);
    }
    client.ready().await?;
    let reply = client.unary(request, path.parse()?, ProstCodec::<(), ()>::default()).await;
    reply.err().with_context(|| format!("{path} was served"))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_peer_rpc_checks_its_sender() -> Result<()> {
    let cluster = Cluster::start(2, &[]).await?;
    let member = &cluster.members[0];
    let ids = member.status().await?.header.context("a header")?;
    let paths = peer_rpcs();
    ensure!(paths.len() >= 19, "{paths:?}");
    for path in paths {
        refusal(member, &path, &[]).await?;
        for (cluster_id, to, text) in [
            (7, ids.member_id, "is not this cluster's"),
            (ids.cluster_id, 7, "trying to reach member 7"),
            (ids.cluster_id, ids.member_id, "was restored from a different state"),
        ] {
            let headers = [
                ("kvd-cluster-id", cluster_id),
                ("kvd-to", to),
                ("kvd-from", 1),
                ("kvd-origin", 5),
            ];
            let headers = headers.map(|(name, id)| (name, format!("{id:x}")));
            let status = refusal(member, &path, &headers).await?;
            ensure!(status.message().contains(text), "{path}: {status}");
        }
    }
    Ok(())
}

/// Restores the first member with one key more than the others, and runs each with its program.
async fn refused_members_outvote_nobody(programs: [Option<&Path>; 3]) -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let mut cluster = Cluster::prepare(3, &[])?;
    let initial = cluster.initial_cluster().to_owned();
    let file = source.folder().join("snapshot").display().to_string();
    for (key, places) in [("old", 1..3), ("new", 0..1)] {
        ensure!(source.members[0].kvctl(&["put", key, "1"])?.status.success());
        ensure!(source.members[0].kvctl(&["snapshot", "save", &file])?.status.success());
        for place in places {
            let member = &mut cluster.members[place];
            let restored = Command::new(binary("kvutl")?)
                .args(["snapshot", "restore", &file, "--name", member.name()])
                .args([
                    "--initial-cluster",
                    &initial,
                    "--initial-advertise-peer-urls",
                    &member.peer_url(),
                ])
                .arg("--data-dir")
                .arg(member.data_dir())
                .checked_output()?;
            ensure!(restored.status.success(), "{restored:?}");
            member.set_program(programs[place]);
            member.start(&initial)?;
        }
        cluster.members[1].wait_ready(DEADLINE).await?;
    }
    // This line follows the first comparisons.
    let log = wait::closely_until("it waits for a quorum", DEADLINE, || async {
        let log = cluster.members[0].log();
        ensure!(log.contains("cannot publish this member") || log.contains("found damage"));
        Ok(log)
    })
    .await?;
    ensure!(!log.contains("found damage"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_another_state_do_not_outvote_a_restored_one() -> Result<()> {
    refused_members_outvote_nobody([None; 3]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn released_members_of_another_state_do_not_outvote_a_restored_one() -> Result<()> {
    let released = programs::released()?.join("kvd");
    refused_members_outvote_nobody([None, Some(&released), Some(&released)]).await
}
