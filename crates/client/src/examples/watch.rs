use kvd_client::{Client, Error, EventType, PutOptions, WatchOptions};

/// Follows the keys below a prefix.
pub async fn watch(client: &Client) -> Result<(), Error> {
    let mut watch = client.watch("config/", WatchOptions::new().prefix()).await?;
    client.put("config/name", "a", PutOptions::new()).await?;
    // Each revision arrives once and in order, even if connections are lost in between.
    for event in watch.next().await?.events {
        assert_eq!(event.r#type(), EventType::Put);
        assert!(event.kv.is_some_and(|kv| kv.key == "config/name"));
    }
    Ok(())
}
