//! Members that find one another by a registry, which consists of keys in another cluster, as for
//! etcd.

use std::path::Path;

use anyhow::{Result, ensure};
use kvd_tests::cluster::{Cluster, READY_DEADLINE};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::DEADLINE;

const TOKEN: &str = "the-token";

/// Returns members that know of one another only by `registry`. Their data are in `folder`.
fn members(registry: &Cluster, folder: &Path, count: usize) -> Result<Vec<Member>> {
    let endpoint = registry.members[0].client_url();
    let mut members = Vec::new();
    for number in 0..count {
        let name = format!("d{number}");
        let mut member = Member::new(&name, &folder.join(&name))?;
        member.add_arguments(&["--discovery-token", TOKEN, "--discovery-endpoints", &endpoint]);
        members.push(member);
    }
    Ok(members)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_register_and_wait_for_one_another() -> Result<()> {
    let registry = Cluster::start(1, &[]).await?;
    let at = &registry.members[0];
    let folder = tempfile::tempdir()?;
    let mut members = members(&registry, folder.path(), 4)?;
    let refused = |member: &Member, text: &str| -> Result<()> {
        let log = member.log();
        ensure!(log.contains(text), "no {text:?} in {log}");
        Ok(())
    };

    members[0].start("")?;
    ensure!(!members[0].wait_exit(DEADLINE).await?.success());
    refused(&members[0], "discovery: size key not found")?;
    Kvctl::of(at).succeed(&["put", "/_etcd/registry/the-token/_config/size", "three"])?;
    members[0].start("")?;
    ensure!(!members[0].wait_exit(DEADLINE).await?.success());
    refused(&members[0], "discovery: size key is bad")?;
    Kvctl::of(at).succeed(&["put", "/_etcd/registry/the-token/_config/size", "3"])?;

    members[0].start("")?;
    members[0].wait_log("waiting for peers from discovery service", DEADLINE).await?;
    // A member that dies while it waits finds its own registration again.
    members[0].kill()?;
    for member in &mut members[..3] {
        member.start("")?;
    }
    for member in &mut members[..3] {
        member.wait_ready(READY_DEADLINE).await?;
    }
    let list = Kvctl::of(&members[1]).succeed(&["member", "list"])?;
    for member in &members[..3] {
        let line = format!("started, {}, {}", member.name(), member.peer_url());
        ensure!(list.contains(&line), "{line}: {list}");
    }
    members[3].start("")?;
    ensure!(!members[3].wait_exit(DEADLINE).await?.success());
    refused(&members[3], "discovery: cluster is full")?;

    // The cluster works without the registry from now on.
    Kvctl::of(&members[0]).succeed(&["put", "key", "value"])?;
    drop(registry);
    members[2].kill()?;
    members[2].start("")?;
    members[2].wait_ready(READY_DEADLINE).await?;
    ensure!(Kvctl::of(&members[2]).succeed(&["get", "key"])? == "key\nvalue\n");
    Ok(())
}
