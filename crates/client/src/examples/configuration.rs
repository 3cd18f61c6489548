use kvd_client::{Client, Error, GetOptions, PutOptions};

/// Reads a setting, and changes it unless another client has changed it in between.
pub async fn configuration(client: &Client) -> Result<(), Error> {
    client.set("config/port", "80").await?;
    let port = client.value("config/port").await?;
    assert_eq!(port.as_deref(), Some(&b"80"[..]));

    use kvd_client::{Compare, Op, Txn};
    let response = client.get("config/port", GetOptions::new()).await?;
    let unchanged = Compare::mod_revision("config/port").equal(response.kvs[0].mod_revision);
    let change =
        Txn::new().when([unchanged]).and_then([Op::put("config/port", "8080", PutOptions::new())]);
    assert!(client.txn(change).await?.succeeded);
    assert_eq!(client.value("config/host").await?, None);
    Ok(())
}
