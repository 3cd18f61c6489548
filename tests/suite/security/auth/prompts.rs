//! Passwords that are typed on a terminal.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::authpb::permission::Type;
use kvd_tests::member::binary;
use kvd_tests::wait::SHORT_DEADLINE;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::timeout;

use super::session::one_member;

/// Runs kvctl on its own terminal, by util-linux's `script`, and answers its prompts at once.
/// Returns the text on the terminal.
async fn on_terminal(line: &str, answers: &[(&str, &str)]) -> Result<String> {
    let kvctl = binary("kvctl")?;
    let mut running = Command::new("script")
        .args(["-qefc", &format!("{} {line}", kvctl.display()), "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("script (util-linux)")?;
    let mut input = running.stdin.take().context("its input")?;
    let mut output = running.stdout.take().context("its output")?;
    let mut screen = Vec::new();
    let mut piece = [0; 1024];
    let mut answers = answers.iter();
    let mut next = answers.next();
    loop {
        let read = timeout(SHORT_DEADLINE, output.read(&mut piece))
            .await
            .with_context(|| format!("{line}: {}", screen.escape_ascii()))??;
        if read == 0 {
            break;
        }
        screen.extend_from_slice(&piece[..read]);
        if let Some((prompt, answer)) = next
            && screen.ends_with(prompt.as_bytes())
        {
            input.write_all(format!("{answer}\n").as_bytes()).await?;
            next = answers.next();
        }
    }
    timeout(SHORT_DEADLINE, running.wait()).await??;
    ensure!(next.is_none(), "not asked: {}", screen.escape_ascii());
    Ok(String::from_utf8(screen)?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs script"]
async fn a_password_is_asked_for_and_not_shown_however_fast_the_answer() -> Result<()> {
    let (cluster, root, _alice) = one_member().await?;
    root.permit("staff", Type::Readwrite, "k", "").await?;
    let url = cluster.members[0].client_url();
    let line = format!("--endpoints {url} --user root:pw user add bob");
    let first = "Password of bob: ";
    let second = "Type password of bob again for confirmation: ";
    let screen = on_terminal(&line, &[(first, "s3cret"), (second, "s3cret")]).await?;
    ensure!(screen.contains("User bob created"), "{screen}");
    ensure!(!screen.contains("s3cret"), "{screen}");
    // This runs several times, because it is a race between the answer and the hiding of the input.
    let line = format!("--endpoints {url} --user alice put k v");
    for _ in 0..10 {
        let screen = on_terminal(&line, &[("Password: ", "pw")]).await?;
        ensure!(screen.contains("OK"), "{screen}");
        ensure!(!screen.contains("pw"), "{screen}");
    }
    Ok(())
}

/// Like etcdctl, kvctl logs in before it sends any request. So a wrong password is one failure with
/// one exit code.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_one_failure_of_every_command() -> Result<()> {
    let (cluster, _root, _alice) = one_member().await?;
    let member = &cluster.members[0];
    for command in [
        &["get", "k"][..],
        &["watch", "k"],
        &["defrag"],
        &["endpoint", "status"],
        &["endpoint", "hashkv"],
        &["lease", "grant", "60"],
    ] {
        let output = member.kvctl(&[&["--user", "root:wrong"][..], command].concat())?;
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(2), "{command:?}: {output:?}");
        ensure!(
            text == "Error: etcdserver: authentication failed, invalid user ID or password\n",
            "{command:?}: {text}"
        );
    }
    Ok(())
}
