//! Members whose names have no numbers, in a network without a name for each of them, like the
//! tasks of a swarm service. Autopilot counts them, and finds them by asking every address for its
//! member.

use anyhow::{Context, Result, ensure};
use kvd_tests::ports::Port;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

use super::set::{Set, has, id_of, put};
use super::wanted::Wanted;

const NAMES: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];

/// Returns five members that want three replicas. No name server knows the hosts of their peer
/// URLs.
fn set(wanted: &Wanted) -> Result<Set> {
    let mut set = Set::new(0, &[])?;
    for name in NAMES {
        set.add(name, name, &["--autopilot-find-peers"])?;
        let member = set.members.last_mut().context("it was added")?;
        let port = member.peer_address().replace("127.0.0.1", "");
        let url = format!("http://{name}.nowhere.invalid{port}");
        member.add_arguments(&[
            "--initial-advertise-peer-urls",
            &url,
            "--autopilot-desired-replicas-url",
            &wanted.url,
        ]);
    }
    Ok(set)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_without_numbers_or_names_are_found_and_counted() -> Result<()> {
    let wanted = Wanted::serve(3).await?;
    let mut set = set(&wanted)?;
    set.start_all(3).await?;
    let first = set.wait_members(0, &["alpha", "beta", "gamma"]).await?;
    put(&set.members[0], "before").await?;

    // A node is lost, and another one replaces it.
    set.members[2].kill()?;
    set.show(&[0, 1, 3])?;
    set.start(3)?;
    set.members[3].wait_ready(DEADLINE).await?;
    let moved = set.wait_members(0, &["alpha", "beta", "delta"]).await?;
    ensure!(has(&set.members[3], "before").await?);
    ensure!(id_of(&moved, "beta")? == id_of(&first, "beta")?);

    // The lost member comes back with its disk. It learns that it was removed, and that no more
    // members are wanted.
    set.show(&[0, 1, 2, 3])?;
    set.start(2)?;
    let ended = set.members[2].wait_exit(DEADLINE).await?;
    ensure!(ended.success(), "{ended}: {}", set.members[2].log());
    set.start(2)?;
    set.wait_reason(2, "joining", "size is 3, and the cluster already has").await?;
    wanted.set(4);
    set.members[2].wait_ready(DEADLINE).await?;
    let four = set.wait_members(0, &["alpha", "beta", "delta", "gamma"]).await?;

    // A member that stops while all are wanted stays in the cluster.
    set.members[1].terminate(DEADLINE).await?;
    set.start(1)?;
    set.members[1].wait_ready(DEADLINE).await?;
    let again = set.wait_members(0, &["alpha", "beta", "delta", "gamma"]).await?;
    ensure!(again == four, "{again:?}, not {four:?}");

    // A member comes back at another address, with its old URL.
    set.members[1].kill()?;
    let elsewhere = Port::reserve()?;
    let listen = format!("http://127.0.0.1:{}", elsewhere.number());
    set.members[1].add_arguments(&["--listen-peer-urls", &listen]);
    let places: Vec<String> = [0, 2, 3]
        .iter()
        .map(|index| set.members[*index].peer_address())
        .chain([format!("127.0.0.1:{}", elsewhere.number())])
        .collect();
    std::fs::write(set.names_file(), places.join("\n"))?;
    set.start(1)?;
    set.members[1].wait_ready(DEADLINE).await?;
    let again = set.wait_members(0, &["alpha", "beta", "delta", "gamma"]).await?;
    ensure!(again == four, "{again:?}, not {four:?}");

    // There are two more members than wanted. Those that stop leave, until the wanted number is
    // left.
    wanted.set(2);
    wait::closely_until("all know", DEADLINE, || async {
        let status = set.status(1)?;
        ensure!(status["desired_replicas"] == 2, "{status:#}");
        Ok(())
    })
    .await?;
    set.members[0].signal(Signal::TERM)?;
    set.members[3].signal(Signal::TERM)?;
    for index in [0, 3] {
        let ended = set.members[index].wait_exit(DEADLINE).await?;
        ensure!(ended.success(), "{ended}: {}", set.members[index].log());
    }
    set.wait_members(1, &["beta", "gamma"]).await?;
    put(&set.members[2], "after").await?;
    ensure!(has(&set.members[1], "after").await?);
    set.members[2].terminate(DEADLINE).await?;
    set.start(2)?;
    set.members[2].wait_ready(DEADLINE).await?;
    set.wait_members(1, &["beta", "gamma"]).await?;
    Ok(())
}
