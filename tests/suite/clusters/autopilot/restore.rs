//! A set that has lost all its disks restores its backup.

use anyhow::{Result, ensure};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::wait::{self, DEADLINE};

use super::set::{Set, has, put};

const NAMES: [&str; 3] = ["db-0", "db-1", "db-2"];

/// Returns the members that have restored the backup since their last start.
fn restorers(set: &Set) -> Vec<&str> {
    let members = set.members.iter().filter(|member| member.log().contains("restored the backup"));
    members.map(|member| member.name()).collect()
}

/// Deletes all disks after a full backup, and adds `flags` for the next start.
async fn back_up_and_lose(set: &mut Set, flags: &[&str]) -> Result<()> {
    for command in ["now", "verify"] {
        wait::until("a backup", DEADLINE, || async {
            Kvctl::of(&set.members[0]).succeed(&["backup", command])?;
            Ok(())
        })
        .await?;
    }
    for member in &mut set.members {
        member.kill()?;
        std::fs::remove_dir_all(member.data_dir())?;
        member.add_arguments(flags);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_waits_for_the_destination_and_restores_only_its_own_history() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let destination = folder.path().join("late");
    let to = format!("--backup-to=file://{}", destination.display());
    let flags = [&to, "--backup-interval=200ms", "--restore-own-backup", "--backup-owner=a"];
    let mut set = Set::new(3, &flags)?;
    set.show(&[0, 1, 2])?;
    (0..3).try_for_each(|index| set.start(index))?;
    set.wait_reason(0, "refused", "cannot check whether the backup").await?;
    std::fs::create_dir(destination)?;
    set.members[0].wait_ready(DEADLINE).await?;
    for (key, next_owner) in [("a1", "b"), ("b1", "a"), ("a2", "a")] {
        put(&set.members[0], key).await?;
        back_up_and_lose(&mut set, &["--backup-owner", next_owner]).await?;
        set.start_all(3).await?;
        ensure!(has(&set.members[0], "a1").await? == (next_owner == "a"));
    }
    ensure!(has(&set.members[0], "a2").await? && !has(&set.members[0], "b1").await?);
    back_up_and_lose(&mut set, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_founder_restores_and_a_member_that_loses_its_disk_does_not() -> Result<()> {
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let mut set = Set::new(3, &["--backup-to", &url, "--backup-interval=200ms"])?;
    set.start_all(3).await?;
    put(&set.members[0], "saved").await?;
    back_up_and_lose(&mut set, &["--restore-from", &url]).await?;
    set.start_all(3).await?;
    set.wait_members(0, &NAMES).await?;
    ensure!(restorers(&set) == ["db-0"]);
    put(&set.members[1], "later").await?;
    set.members[0].kill()?;
    std::fs::remove_dir_all(set.members[0].data_dir())?;
    set.start(0)?;
    set.members[0].wait_ready(DEADLINE).await?;
    for member in &set.members {
        ensure!(has(member, "saved").await? && has(member, "later").await?);
    }
    ensure!(restorers(&set).is_empty());
    Ok(())
}
