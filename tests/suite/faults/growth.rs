//! No workload gets a member killed for memory, whatever it makes grow.
//!
//! Each [row](rows) grows one thing on three members with a backup, in memory cgroups. The test then kills
//! the leader, adds a member, restarts all members, saves a snapshot, verifies the backup, and follows the
//! runbook back to a writable cluster. `make growth` runs every row, and prints what an item takes beside
//! what the member has counted for it.

mod calls;
mod clients;
mod rows;
mod scenario;
mod stored;

use anyhow::{Context, Result, ensure};

use self::rows::ROWS;

async fn run_small(name: &str, mib: Option<u64>) -> Result<()> {
    let row = ROWS.iter().find(|row| row.name == name).context("no such row")?;
    println!("{}", scenario::run(row, mib).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs memory cgroups"]
async fn leases_with_a_key_each_kill_no_member() -> Result<()> {
    // With less memory, a test build comes too close to the limit.
    run_small("leases-with-a-key", Some(256)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs memory cgroups"]
async fn a_deletion_with_many_watchers_kills_no_member() -> Result<()> {
    run_small("watchers-of-one-prefix", None).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long: make growth"]
async fn nothing_that_grows_kills_a_member() -> Result<()> {
    let mib = std::env::var("KVD_GROWTH_MIB").ok().map(|mib| mib.parse()).transpose()?;
    let names = std::env::var("KVD_GROWTH_ROWS").unwrap_or_default();
    let names = Vec::from_iter(names.split_whitespace());
    let all = Vec::from_iter(ROWS.iter().map(|row| row.name));
    ensure!(names.iter().all(|name| all.contains(name)), "the rows are {all:?}");
    println!("{}", scenario::HEADINGS);
    let mut failed = Vec::new();
    for row in ROWS.iter().filter(|row| names.is_empty() || names.contains(&row.name)) {
        match scenario::run(row, mib).await {
            Ok(line) => println!("{line}"),
            Err(error) => {
                println!("{} FAILED: {error:#}", row.name);
                failed.push(row.name);
            }
        }
    }
    ensure!(failed.is_empty(), "failed rows: {failed:?}");
    Ok(())
}
