//! Stores one kind of data until NOSPACE, and removes it as the runbook says.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::kvdpb::Quota;
use kvd_client::{Client, DeleteOptions, GetOptions, Op, PutOptions, Txn};
use kvd_tests::http;
use kvd_tests::member::Member;

use super::calls::{DEADLINE, apply_once, call_each, connect, kvctl, retry_if_busy};

/// Number of items that are added in one step.
const STEP: u64 = 500;
pub const PREFIX: &str = "/things/";
const TTL: i64 = 86_400;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Data {
    Keys,
    Tombstones,
    /// With 2 KiB names, because the v2 API has no batches.
    V2Keys,
    Revisions {
        keys: u64,
    },
    /// Under a quota for each prefix of the key.
    MeteredRevisions,
    /// Ten seconds apart, by a preloaded clock. Each changes four keys, to reach NOSPACE sooner.
    DatedRevisions,
    Leases {
        keys_each: u64,
    },
    KeysOfOneLease,
}

/// Returns a key of 44 bytes.
pub fn key(number: u64) -> String {
    format!("{PREFIX}{number:036}")
}

fn lease_id(number: u64) -> i64 {
    number.cast_signed() + 1
}

pub async fn grant(client: &Client, number: u64) -> Result<i64> {
    let id = lease_id(number);
    apply_once("lease already exists", || client.lease_grant(TTL, id)).await?;
    Ok(id)
}

async fn revoke(client: &Client, number: u64) -> Result<()> {
    apply_once("lease not found", || client.lease_revoke(lease_id(number))).await
}

async fn call_v2(member: &Member, method: &'static str, path: String) -> Result<()> {
    let address = member.client_address();
    let request = move || http::request_within(DEADLINE, &address, method, &path, "", "");
    let reply = tokio::task::spawn_blocking(request).await??;
    ensure!(matches!(reply.status, 200 | 201), "{}", reply.body);
    Ok(())
}

/// Puts keys in one transaction. Each item has the number of a key and its lease.
pub async fn put_all(client: &Client, keys: impl Iterator<Item = (u64, i64)>) -> Result<()> {
    let puts = keys
        .map(|(number, lease)| Op::put(key(number), [b'v'; 20], PutOptions::new().lease(lease)));
    client.txn(Txn::new().and_then(puts)).await?;
    Ok(())
}

pub async fn delete_all(client: &Client) -> Result<()> {
    retry_if_busy(|| client.delete(PREFIX, DeleteOptions::new().prefix())).await?;
    Ok(())
}

pub async fn set_quota(client: &Client, prefix: String) -> Result<()> {
    client
        .quota_set(Quota { prefix: prefix.into(), bytes: Some(1 << 40), ..Quota::default() })
        .await?;
    Ok(())
}

impl Data {
    /// Adds items until the cluster refuses them, and returns their number.
    pub async fn fill(self, member: &Member) -> Result<u64> {
        let client = connect(member)?;
        if self == Data::KeysOfOneLease {
            grant(&client, 0).await?;
        } else if self == Data::MeteredRevisions {
            for length in 1..key(0).len() {
                set_quota(&client, key(0)[..length].to_owned()).await?;
            }
        }
        let mut count = 0;
        loop {
            if let Err(error) =
                retry_if_busy(|| self.add(member, &client, count..count + STEP)).await
            {
                ensure!(error.to_string().contains("space exceeded"), "at {count} items: {error}");
                return Ok(count);
            }
            count += STEP;
        }
    }

    async fn add(self, member: &Member, client: &Client, numbers: Range<u64>) -> Result<()> {
        match self {
            Data::Keys => put_all(client, numbers.map(|it| (it, 0))).await?,
            Data::KeysOfOneLease => put_all(client, numbers.map(|it| (it, lease_id(0)))).await?,
            Data::Revisions { keys } => put_all(client, numbers.map(|it| (it % keys, 0))).await?,
            Data::Tombstones => {
                put_all(client, numbers.map(|it| (it, 0))).await?;
                delete_all(client).await?;
            }
            Data::DatedRevisions => {
                call_each(numbers, async |_| put_all(client, (0..4).map(|it| (it, 0))).await)
                    .await?;
            }
            Data::MeteredRevisions => {
                call_each(numbers, async |_| client.set(key(0), "value").await).await?;
            }
            Data::Leases { keys_each } => {
                let keys = numbers.start * keys_each..numbers.end * keys_each;
                call_each(numbers, async |it| grant(client, it).await).await?;
                put_all(client, keys.map(|it| (it, lease_id(it / keys_each)))).await?;
            }
            Data::V2Keys => {
                call_each(numbers, async |it| {
                    call_v2(member, "PUT", format!("/v2/keys/things/{it:02000}?value=v")).await
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Returns what the `memory` condition must name as the largest part.
    pub fn largest_part(self) -> &'static str {
        match self {
            Data::Leases { keys_each: 0 } => " leases",
            Data::MeteredRevisions => "times and sizes",
            _ => "the key index",
        }
    }

    /// Makes room in a cluster with `count` items.
    pub async fn remove(self, member: &Member, count: u64) -> Result<()> {
        let client = connect(member)?;
        match self {
            Data::Leases { keys_each: 0 } => {
                let leases = client.leases().await?.leases;
                ensure!(leases.len() as u64 >= count, "only {} leases are left", leases.len());
                call_each(0..count / 3, async |it| revoke(&client, it).await).await?;
            }
            Data::Keys | Data::KeysOfOneLease | Data::Leases { .. } => {
                let keys = client.get(PREFIX, GetOptions::new().prefix().count_only()).await?.count;
                ensure!(keys.cast_unsigned() >= count, "only {keys} keys are left");
                if self == Data::KeysOfOneLease {
                    revoke(&client, 0).await?;
                } else {
                    delete_all(&client).await?;
                }
            }
            Data::V2Keys => {
                let path = "/v2/keys/things?recursive=true";
                apply_once("Key not found", || call_v2(member, "DELETE", path.to_owned())).await?;
            }
            Data::DatedRevisions => {
                let times = client.revision_times().await?.len() as u64;
                ensure!(times > count / 2, "only {times} of {count} revisions have a time");
            }
            Data::Tombstones | Data::Revisions { .. } | Data::MeteredRevisions => {}
        }
        apply_once("has been compacted", || async { kvctl(member, &["compaction", "now"]) })
            .await
            .context("compacting")
    }
}
