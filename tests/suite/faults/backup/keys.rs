//! Encryption keys that change, and members that disagree on the key or the directory.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};

use super::audits::start;
use super::bucket::Bucket;
use super::{URL, read, refused, restore, wait_fresh};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_alone_restores_the_newest_state_as_soon_as_the_status_is_complete() -> Result<()>
{
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    let unencrypted = cluster.members[0].put("a", "plain").await?;
    wait_fresh(&cluster.members[0]).await?;
    let folder = tempfile::tempdir()?;
    let file = |digits: &str| {
        let path = folder.path().join(format!("{digits}.key"));
        fs::write(
            &path,
            String::from_iter(digits.chars().map(|digit| digit.to_string().repeat(64) + "\n")),
        )?;
        anyhow::Ok(format!("--backup-key-file={}", path.display()))
    };
    let variables = bucket.variables();
    let mut revisions = Vec::new();
    // A first key, a rotation that keeps the old key, and one that does not.
    for digits in ["a", "ba", "c"] {
        // A full backup would otherwise have the older revisions, too.
        let revision = cluster.members[0].put("other", "").await?;
        Kvctl::of(&cluster.members[0]).succeed(&["compaction", &revision.to_string()])?;
        cluster.members[0].terminate(DEADLINE).await?;
        cluster.members[0].add_arguments(&[&file(digits)?]);
        cluster.start_all().await?;
        revisions.push(cluster.members[0].put("a", digits).await?);
        wait_fresh(&cluster.members[0]).await?;
        let dir = folder.path().join(digits);
        restore(URL, &[&file(&digits[..1])?], &dir, &variables)?;
        ensure!(read(&dir, "a")?.1.as_deref() == Some(digits));
    }
    let dir = folder.path().join("first");
    let first = format!("--revision={}", revisions[0]);
    let error = refused(URL, &[&first, &file("c")?], &dir, &variables)?;
    ensure!(error.contains("is encrypted with the key "), "{error}");
    ensure!(!error.contains("missing") && error.contains("Alternatively, choose"), "{error}");
    restore(URL, &[&first, &file("c")?, &file("a")?], &dir, &variables)?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("a"));

    let dir = folder.path().join("plain");
    let plain = format!("--revision={unencrypted}");
    let error = refused(URL, &[&plain, &file("a")?], &dir, &variables)?;
    ensure!(error.contains("--allow-unencrypted"), "{error}");
    restore(URL, &[&plain, &file("a")?, "--allow-unencrypted"], &dir, &variables)?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("plain"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_another_key_or_directory_is_named_and_finds_no_damage() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().display();
    for name in ["a", "b"] {
        fs::create_dir(folder.path().join(name))?;
        fs::write(folder.path().join(format!("{name}.key")), name.repeat(64))?;
    }
    let to = format!("--backup-to=file://{path}/a");
    let key = format!("--backup-key-file={path}/a.key");
    let mut cluster =
        Cluster::start(3, &[&to, &key, "--backup-interval=500ms", "--election-timeout=5000"])
            .await?;
    super::wait_verification(&cluster.members[0], true).await?;
    let busy = [super::uploader(&cluster).await?, cluster.leader().await?];
    let odd = (0..3).find(|index| !busy.contains(index)).unwrap_or_default();
    for (flag, cause) in [
        (format!("--backup-key-file={path}/b.key"), "different backup keys"),
        (format!("--backup-to=file://{path}/b"), "different backup destinations"),
    ] {
        cluster.members[odd].kill()?;
        cluster.members[odd].add_arguments(&[&flag]);
        cluster.restart(odd).await?;
        for command in ["! kvctl backup verify 2>&1", "! kvctl doctor"] {
            wait::until(cause, DEADLINE, || async {
                // On a busy machine, the odd member may become the uploader, and the others lack the objects.
                cluster.members[odd].put("key", "").await?;
                let has_problem =
                    |it: &&Member| super::status(it).is_ok_and(|it| it["problem"].is_string());
                let asked = cluster.members.iter().find(has_problem).context("no problem")?;
                let text = printed::at(asked, command)?;
                ensure!(text.contains(cause) && text.contains(&format!("(m{odd})")), "{text}");
                ensure!(!text.contains("damaged") && !text.contains("network access"), "{text}");
                Ok(())
            })
            .await?;
        }
        if cause.ends_with("keys") {
            // With its own full backup, the odd member lacks nothing.
            wait::until("a verification at the odd member", DEADLINE, || async {
                let line = "kvctl backup now; ! kvctl backup verify 2>&1";
                let text = printed::at(&cluster.members[odd], line)?;
                ensure!(text.contains(cause), "{text}");
                Ok(())
            })
            .await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_file_is_reported_while_it_lacks_the_key_in_use() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("key");
    let [old, new] = ["a", "b"].map(|digit| digit.repeat(64));
    fs::write(&file, &old)?;
    let to = format!("--backup-to=file://{}", folder.path().display());
    let cluster =
        Cluster::start(1, &[&to, &format!("--backup-key-file={}", file.display())]).await?;
    let member = &cluster.members[0];
    let wait_for_gauge = |expected: f64| {
        wait::until("kvd_backup_restorable", DEADLINE, move || async move {
            ensure!(member.metric("kvd_backup_restorable")? == expected);
            Ok(())
        })
    };
    wait_for_gauge(1.0).await?;
    // A rotation that an editor on Windows has saved, and a removed file.
    for repair in [Some(format!("\u{feff}{new}\r\n{}\r\n", old.to_uppercase())), None] {
        fs::write(&file, &new)?;
        let cause = format!("is no longer in {} (--backup-key-file)", file.display());
        for command in ["backup verify", "backup now"] {
            let (code, text) = Kvctl::of(member).code_and_text(command)?;
            ensure!(code == Some(1) && text.contains(&cause), "{command}: {text}");
        }
        wait_for_gauge(0.0).await?;
        ensure!(Kvctl::of(member).code_and_text("backup status -w json")?.0 == Some(1));
        let (code, text) = Kvctl::of(member).code_and_text("backup status")?;
        ensure!(code == Some(1), "{text}");
        ensure!(text.contains("NOT RESTORABLE") && text.contains(&cause), "{text}");
        let (code, text) = Kvctl::of(member).code_and_text("doctor --all")?;
        ensure!(code == Some(1) && text.contains(&cause), "{text}");
        ensure!(text.matches(" backup_restorable").count() == 1, "{text}");
        match repair {
            Some(keys) => fs::write(&file, keys)?,
            None => fs::remove_file(&file)?,
        }
        Kvctl::of(member).succeed("backup verify")?;
        wait_for_gauge(1.0).await?;
    }
    Ok(())
}
