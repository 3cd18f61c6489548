//! Disks that fail to sync.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::SHORT_DEADLINE;
use kvd_tests::{requests, shim};
use rand::Rng;

pub(crate) async fn get(cluster: &Cluster, member: usize, key: &str) -> Result<Option<Bytes>> {
    let request = requests::get(key.to_owned());
    let response = cluster.members[member].kv().await?.range(request).await?;
    let kvs = response.into_inner().decode_kvs()?;
    Ok(kvs.first().map(|pair| pair.value.clone()))
}

/// Returns the file of the log that has `bytes`, with its content and their place.
fn find(wal: &Path, bytes: &[u8]) -> Result<Option<(PathBuf, Vec<u8>, usize)>> {
    let start = &bytes[..64];
    for entry in fs::read_dir(wal)? {
        let path = entry?.path();
        let log = fs::read(&path)?;
        let place = log.windows(start.len()).position(|window| window == start);
        if let Some(place) = place {
            return Ok(Some((path, log, place)));
        }
    }
    Ok(None)
}

/// Removes the whole pages of `bytes` from the log, as if they had never reached the disk.
fn lose_pages(wal: &Path, bytes: &[u8]) -> Result<()> {
    const PAGE: usize = 4096;
    let (path, mut log, place) = find(wal, bytes)?.context("the log has it")?;
    log[place.next_multiple_of(PAGE)..(place + bytes.len()) / PAGE * PAGE].fill(0);
    Ok(fs::write(path, log)?)
}

/// Linux marks pages as clean after a failed sync, so a later sync does not write them.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_acknowledged_after_a_failed_sync_survives_a_power_cut() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let library = shim::compile(cluster.folder(), "failed-sync", include_str!("failed_sync.c"))?;
    let flag = cluster.folder().join("fail");
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("KVD_TEST_FAIL_SYNC", flag.display());
    cluster.start_all().await?;
    cluster.members[0].put("first", "1").await?;
    let mut large = vec![0; 100_000];
    rand::rng().fill_bytes(&mut large);
    let wal = cluster.members[0].data_dir().join("member/wal");
    // The sync of an entry of the member's own may fail before.
    while find(&wal, &large)?.is_none() {
        fs::write(&flag, "")?;
        let refused = cluster.members[0].put("large", &large).await;
        refused.err().context("acknowledged without a sync")?;
        let status = cluster.members[0].wait_exit(SHORT_DEADLINE).await?;
        ensure!(!status.success() && !flag.exists(), "{status}");
        cluster.start_all().await?;
    }

    cluster.members[0].put("second", "2").await?;
    cluster.members[0].kill()?;
    lose_pages(&wal, &large)?;
    cluster.start_all().await?;
    assert_eq!(get(&cluster, 0, "first").await?.context("first")?, "1");
    assert_eq!(get(&cluster, 0, "second").await?.context("second")?, "2");
    Ok(())
}

/// Makes `fsync` refuse directories, as some shared folders do.
const NO_DIRECTORY_SYNC: &str = "#define _GNU_SOURCE
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int fd) {
    struct stat file;
    if (fstat(fd, &file) != 0 || !S_ISDIR(file.st_mode)) return syscall(SYS_fsync, fd);
    errno = EINVAL;
    return -1;
}";

#[tokio::test]
async fn a_failed_sync_of_a_directory_names_the_sync_and_the_file_system() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let library = shim::compile(cluster.folder(), "shared", NO_DIRECTORY_SYNC)?;
    let initial_cluster = cluster.initial_cluster().to_owned();
    let member = &mut cluster.members[0];
    member.set_variable("LD_PRELOAD", library.display());
    member.start(&initial_cluster)?;
    let status = member.wait_exit(SHORT_DEADLINE).await?;
    let log = member.log();
    ensure!(status.code() == Some(1), "{status}: {log}");
    ensure!(log.contains("cannot sync the directory"), "{log}");
    ensure!(log.contains("file system ") && log.contains(" at /"), "{log}");
    Ok(())
}
