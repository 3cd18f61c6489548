//! `kvctl` reports what it knows about a write that fails or gets no answer.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::DEADLINE;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::kvctl_scripts::Shell;

const UNKNOWN: &str = "the outcome is unknown";

#[tokio::test]
async fn only_a_write_without_an_answer_is_reported_as_uncertain() -> Result<()> {
    let shell = Shell(Cluster::start(2, &[]).await?);
    shell.0.move_leader(0).await?;
    ensure!(!shell.expect("kvctl put a 1 --lease=7", 1, "not found")?.contains(UNKNOWN));
    shell.run("echo 'echo waiting; until [ -e stopped ]; do sleep 0.1; done' >gate")?;
    let mut edit = shell.spawn("TMPDIR=. VISUAL='sh gate; echo new >' kvctl edit a", "edit")?;
    let mut lock = shell.spawn("kvctl lock --command-timeout=3s job sh gate", "lock")?;
    edit.wait_log("waiting", DEADLINE).await?;
    lock.wait_log("waiting", DEADLINE).await?;
    shell.0.members[1].pause()?;
    shell.run("touch stopped")?;
    let mut commands = Vec::new();
    for (line, is_write) in [
        ("kvctl put a 1", true),
        ("kvctl lease grant 60", true),
        ("kvctl role add a", true),
        (r"printf '\ndel a\n\n\n' | kvctl txn", true),
        (r#"echo '{"key":"b","value":"1"}' | kvctl import"#, true),
        ("KVCTL_API=2 kvctl --no-sync set a 1", true),
        ("kvctl get a", false),
        ("kvctl mv a b", false),
        (r"printf '\nget a\n\n\n' | kvctl txn", false),
    ] {
        commands.push((shell.spawn(line, &format!("log{}", commands.len()))?, line, is_write));
    }
    commands.push((edit, "edit", true));
    for (mut command, line, is_write) in commands {
        ensure!(!command.wait_exit(DEADLINE).await?.success(), "{line}");
        let log = command.log();
        ensure!(log.contains(UNKNOWN) == is_write && !log.contains("Nothing was"), "{line}: {log}");
    }
    lock.wait_log("the release was not confirmed", DEADLINE).await?;
    shell.0.members[1].signal(Signal::CONT)?;
    assert_eq!(lock.wait_exit(DEADLINE).await?.code().context("an exit code")?, 0);
    Ok(())
}

#[tokio::test]
async fn a_move_that_stops_half_way_says_how_to_finish() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell.run(r#"seq -f '{"key":"old/%g","value":"v"}' 200 | kvctl import; kvctl quota set new/ --keys=150"#)?;
    shell.expect("kvctl mv old/ new/", 1, "126 of 200 keys were copied")?;
    shell.expect("kvctl quota delete new/; kvctl mv old/ new/ --overwrite", 0, "moved 200 keys")?;
    Ok(())
}

#[tokio::test]
async fn a_move_does_not_advise_overwriting_an_unchecked_destination() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    shell
        .run(r#"seq -f '{"key":"old/%g","value":"v"}' 200 | kvctl import; kvctl put new/1 kept"#)?;
    let proxy = TcpListener::bind("127.0.0.1:0").await?;
    let mut command =
        shell.spawn(&format!("kvctl mv old/ new/ --endpoints={}", proxy.local_addr()?), "mv")?;
    let member = shell.0.members[0].client_address();
    tokio::time::timeout(DEADLINE, forward_until(proxy, &member, b"new/")).await??;
    ensure!(!command.wait_exit(DEADLINE).await?.success());
    let log = command.log();
    ensure!(log.contains(UNKNOWN) && !log.contains("--overwrite"), "{log}");
    Ok(())
}

/// Forwards one connection to `target`, and closes it when the client sends `text`.
async fn forward_until(proxy: TcpListener, target: &str, text: &[u8]) -> Result<()> {
    let (mut client, _) = proxy.accept().await?;
    let mut server = TcpStream::connect(target).await?;
    loop {
        let mut request = Vec::new();
        let mut response = Vec::new();
        let count = tokio::select! {
            count = client.read_buf(&mut request) => count?,
            count = server.read_buf(&mut response) => count?,
        };
        ensure!(count > 0, "the connection ended early");
        if request.windows(text.len()).any(|it| it == text) {
            return Ok(());
        }
        server.write_all(&request).await?;
        client.write_all(&response).await?;
    }
}
