//! A set that has lost all its disks restores its backup.

use anyhow::{Result, ensure};
use kvd_tests::wait;

use super::set::{SOON, Set, has, put};

const NAMES: [&str; 3] = ["db-0", "db-1", "db-2"];

/// Returns the members that have restored the backup since their last start.
fn restorers(set: &Set) -> Vec<&str> {
    let members = set
        .members
        .iter()
        .filter(|member| member.log().contains("restored the backup"));
    members.map(|member| member.name()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_founder_restores_and_a_member_that_loses_its_disk_does_not() -> Result<()> {
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let mut set = Set::new(3, &["--backup-to", &url, "--backup-interval=200ms"])?;
    set.start_all(3).await?;
    put(&set.members[0], "saved").await?;
    wait::until("a backup", SOON, || async {
        let output = set.members[0].kvctl(&["backup", "now"])?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    })
    .await?;
    for member in &mut set.members {
        member.kill()?;
        std::fs::remove_dir_all(member.data_dir())?;
        member.add_arguments(&["--restore-from", &url]);
    }
    set.start_all(3).await?;
    set.wait_members(0, &NAMES).await?;
    ensure!(restorers(&set) == ["db-0"]);
    put(&set.members[1], "later").await?;
    set.members[0].kill()?;
    std::fs::remove_dir_all(set.members[0].data_dir())?;
    set.start(0)?;
    set.members[0].wait_ready(SOON).await?;
    for member in &set.members {
        ensure!(has(member, "saved").await? && has(member, "later").await?);
    }
    ensure!(restorers(&set).is_empty());
    Ok(())
}
