//! Prints the events of a watch with `etcd-client`, as `../../watches.rs` describes.

use std::env;

use anyhow::{Context, Result};
use etcd_client::{Client, KeyValue, WatchOptions};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoint = format!("127.0.0.1:{}", env::var("KVD_PORT")?);
    let mut client = Client::connect([endpoint], None).await?;
    let revision = env::var("KVD_REVISION")?.parse()?;
    let options = WatchOptions::new().with_prefix().with_prev_key().with_start_revision(revision);
    let (_watcher, mut stream) = client.watch("w/", Some(options)).await?;
    while let Some(response) = stream.message().await? {
        for event in response.events() {
            let kind = event.event_type().as_str_name();
            let kv = event.kv().context("a pair")?;
            let revision = kv.mod_revision();
            let previous = event.prev_kv().map_or(Ok(""), KeyValue::value_str)?;
            println!("{kind},{revision},{},{},{previous}", kv.key_str()?, kv.value_str()?);
        }
    }
    Ok(())
}
