//! Members of the last release (`KVD_RELEASED`) and of this build take turns on one destination.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::programs;
use kvd_tests::wait::DEADLINE;

use super::{read, restore, wait_fresh, wait_status};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn old_and_new_members_continue_and_verify_one_encrypted_history() -> Result<()> {
    let old = programs::released()?.join("kvd");
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("key"), "a".repeat(64))?;
    let url = format!("file://{}", folder.path().display());
    let key = format!("--backup-key-file={}/key", folder.path().display());
    let arguments =
        ["--backup-to", &url, &key, "--backup-interval=200ms", "--backup-verify-interval=1s"];
    let mut cluster = Cluster::start_program(Some(&old), 3, &arguments).await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[0].set_program(None);
    cluster.restart(0).await?;
    let mut revisions = Vec::new();
    for (turn, (uploader, stopped)) in [(0, 1), (1, 0), (0, 1)].into_iter().enumerate() {
        // The leader's turn comes last.
        let id = cluster.members[2].status().await?.header.context("a header")?.member_id;
        Kvctl::of(&cluster.members[cluster.leader().await?])
            .succeed(&["move-leader", &format!("{id:x}")])?;
        cluster.members[stopped].terminate(DEADLINE).await?;
        let member = &cluster.members[uploader];
        let revision = member.put("a", turn.to_string()).await?;
        let status = wait_status(member, |status| status["proof"]["revision"] == revision).await?;
        ensure!(status["proof"]["ok"] == true, "{status}");
        revisions.push(revision);
        cluster.restart(stopped).await?;
    }
    for (turn, revision) in revisions.into_iter().enumerate() {
        let dir = cluster.folder().join(turn.to_string());
        restore(&url, &[&key, &format!("--revision={revision}")], &dir, &[])?;
        ensure!(read(&dir, "a")? == (revision, Some(turn.to_string())));
    }
    Ok(())
}
