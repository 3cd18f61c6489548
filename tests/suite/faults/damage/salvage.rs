//! A single member: the ways out of damage, copies of its files, and the offline tools.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::copy_dir;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{damage, http, printed};

use super::{KEYS, fill, filled, pad, read_all, store_dir};

fn run(line: &str) -> Result<String> {
    printed::succeed(&mut printed::shell(line)?)
}

fn modified(dir: &Path) -> Result<Vec<(SystemTime, PathBuf)>> {
    let files = damage::files(dir)?.into_iter();
    files.map(|path| Ok((path.metadata()?.modified()?, path))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_names_the_key_and_its_ways_out_work() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    fill(&cluster).await?;
    printed::at(
        &cluster.members[0],
        "kvctl put a stale && kvctl put a precious && kvctl put b stale",
    )?;
    pad(&cluster, 5).await?;
    printed::at(&cluster.members[0], "kvctl put b precious")?;
    cluster.members[0].terminate(DEADLINE).await?;
    let store = store_dir(&cluster.members[0]);
    damage::flip(&store, b"precious")?;
    cluster.spawn(0)?;
    cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(
        log.replace('\\', "").contains("of key \"b\"") && log.contains("The log is complete"),
        "{log}"
    );
    ensure!(!log.contains("kvctl put"), "it cannot start: {log}");
    let file = cluster.folder().join("salvaged").display().to_string();
    let list = run(&printed::command(&log, "kvutl snapshot save")?.replace("FILE", &file))?;
    ensure!(list.contains("key \"a\"") && list.contains("key \"b\""), "{list}");

    fs::remove_dir_all(&store)?;
    cluster.restart(0).await?;
    assert_eq!(printed::at(&cluster.members[0], "kvctl get a c")?.matches("precious").count(), 2);

    cluster.members[0].kill()?;
    fs::remove_dir_all(cluster.members[0].data_dir())?;
    run(&printed::command(&log, "kvutl restore")?
        .replace("restore URL", &format!("snapshot restore {file}")))?;
    cluster.restart(0).await?;
    assert_eq!(printed::at(&cluster.members[0], "kvctl get a c")?, "");
    read_all(&cluster.members[0]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_member_starts_unless_its_backup_is_ahead() -> Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("--backup-to=file://{}", bucket.path().display());
    let mut cluster = filled(1, &[&url]).await?;
    let data_dir = cluster.members[0].data_dir();
    let copy = cluster.folder().join("copy");
    wait::until("a backup", DEADLINE, || async {
        printed::at(&cluster.members[0], "kvctl backup now")
    })
    .await?;
    cluster.members[0].terminate(DEADLINE).await?;
    copy_dir(&data_dir, &copy)?;
    let earlier_bucket = cluster.folder().join("bucket");
    copy_dir(bucket.path(), &earlier_bucket)?;
    cluster.restart(0).await?;
    wait::until("a backup", DEADLINE, || async {
        printed::at(&cluster.members[0], "kvctl put late 1 && kvctl backup now")
    })
    .await?;
    cluster.members[0].kill()?;
    // An archiver reads this file last.
    fs::copy(data_dir.join("member/wal/vote"), copy.join("member/wal/vote"))?;
    fs::remove_dir_all(&data_dir)?;
    fs::rename(&copy, &data_dir)?;
    cluster.spawn(0)?;
    cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(log.contains("its backup is ahead") && log.contains("--force-new-cluster"), "{log}");

    fs::remove_dir_all(bucket.path())?;
    copy_dir(&earlier_bucket, bucket.path())?;
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    let conditions = http::get(&member.client_address(), "/v1/conditions")?.body;
    ensure!(conditions.contains("writes may be lost"), "{conditions}");
    wait::until("a second history", DEADLINE, || async {
        ensure!(fs::read_dir(bucket.path())?.count() > fs::read_dir(&earlier_bucket)?.count());
        Ok(())
    })
    .await?;
    read_all(member).await
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_tools_write_nothing_and_a_start_notices_a_stray_snapshot() -> Result<()> {
    let mut cluster = filled(1, &[]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.restart(0).await?;
    cluster.members[0].kill()?;
    let data_dir = cluster.members[0].data_dir();
    let before = modified(&data_dir)?;
    let output = run(&format!(
        "cd {} && export TMPDIR=missing && kvutl check . && kvutl hashkv . && kvutl dump store . && \
         kvutl snapshot save --data-dir=. ../db",
        data_dir.display()
    ))?;
    assert_eq!(output.matches("value-").count(), KEYS);
    assert_eq!(modified(&data_dir)?, before);
    fs::rename(data_dir.with_file_name("db"), data_dir.join("member/snap/db"))?;
    cluster.restart(0).await?;
    cluster.members[0].wait_log("kvutl snapshot restore FILE", LONG_DEADLINE).await
}

/// A user who may mount a tmpfs may also change owners.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn tools_that_root_runs_keep_the_owner() -> Result<()> {
    let mut cluster = filled(1, &[]).await?;
    let member = &mut cluster.members[0];
    printed::at(member, "kvctl del key00001 && kvctl compact 22 --physical")?;
    member.terminate(DEADLINE).await?;
    let data_dir = member.data_dir();
    run(&format!(
        "cd {} && kvutl snapshot save --data-dir=. db && mkdir new && chown -R 4711 . && \
         kvutl defrag --data-dir=. && kvutl snapshot restore db --data-dir=new",
        data_dir.display()
    ))?;
    for path in damage::files(&data_dir)? {
        ensure!(path.metadata()?.uid() == 4711, "{}", path.display());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_salvage_does_without_any_file() -> Result<()> {
    let mut cluster = filled(1, &[]).await?;
    pad(&cluster, 5).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let data_dir = cluster.members[0].data_dir();
    for (file, loss) in [
        ("FORMAT", None),
        ("CURRENT", None),
        ("db/1/segments/00000002.seg", Some("segment 2")),
        ("db/1/data.redb", Some("authentication may be off")),
    ] {
        fs::remove_file(store_dir(&cluster.members[0]).join(file))?;
        let output = run(&format!(
            "cd {} && rm -rf new && kvutl snapshot save --skip-damaged --data-dir=. db && \
             kvutl snapshot restore db --data-dir=new && kvutl dump store new",
            data_dir.display()
        ))?;
        let losses = Vec::from_iter(output.lines().filter(|it| it.starts_with("Left out")));
        assert_eq!(losses.len(), loss.iter().len(), "{file}: {losses:?}");
        ensure!(loss.is_none_or(|it| losses[0].contains(it)), "{losses:?}");
        assert_eq!(output.matches("value-").count(), KEYS, "{file}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_value_can_be_overwritten_and_compacted_as_the_error_says() -> Result<()> {
    let mut cluster = filled(1, &[]).await?;
    printed::at(&cluster.members[0], "kvctl put a precious")?;
    pad(&cluster, 5).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    damage::flip(&store_dir(&cluster.members[0]), b"precious")?;
    cluster.restart(0).await?;
    printed::at(&cluster.members[0], "! kvctl get a")?;
    cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();

    cluster.restart(0).await?;
    let member = &mut cluster.members[0];
    printed::at(member, &printed::command(&log, "kvctl put")?.replace("KEY", "a"))?;
    printed::at(member, printed::command(&log, "kvctl compaction")?)?;
    member.terminate(DEADLINE).await?;
    member.add_arguments(&["--scrub-interval=1s"]);
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    member.wait_log("the scrub found no damage", LONG_DEADLINE).await?;
    assert_eq!(printed::at(member, "kvctl get a")?, "a\nVALUE\n");
    read_all(member).await
}

#[tokio::test(flavor = "multi_thread")]
async fn check_says_that_a_running_member_uses_its_directory() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let data_dir = cluster.members[0].data_dir();
    for flag in ["", "--wal-dir=missing"] {
        let output = run(&format!("! kvutl check {} {flag} 2>&1", data_dir.display()))?;
        ensure!(output.contains("is in use") && !output.contains("DAMAGED"), "{output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_raises_its_descriptor_limit_and_never_takes_a_low_one_for_damage() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    let member = &mut cluster.members[0];
    member.put("a", "1").await?;
    member.terminate(DEADLINE).await?;
    let check = format!("kvutl check {}", member.data_dir().display());
    let mut failures = 0;
    for limit in 5..16 {
        run(&format!("ulimit -Sn {limit} && {check}"))?;
        let output = run(&format!("(ulimit -n {limit} && {check}) 2>&1 || true"))?;
        ensure!(!output.contains("DAMAGED"), "{output}");
        failures += usize::from(output.contains("raise it with `ulimit -n`"));
    }
    ensure!(failures > 0, "no limit was too low");
    Ok(())
}
