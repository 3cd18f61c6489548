//! kvctl's bulk commands through a distant or slow link.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// The client's requests are held until it has been silent for this long, and then count as one round trip.
const SILENCE: Duration = Duration::from_millis(30);
/// Responses pass at 2 MB/s.
const TIME_PER_BYTE: Duration = Duration::from_nanos(500);

/// Starts a relay to `member`. Returns its address and its count of round trips.
async fn start_relay(member: &Member) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let target = member.client_address();
    let round_trips = Arc::default();
    let counter = Arc::clone(&round_trips);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, target.clone(), Arc::clone(&counter)));
        }
    });
    Ok((address, round_trips))
}

async fn relay(mut client: TcpStream, target: String, round_trips: Arc<AtomicUsize>) -> Result<()> {
    let mut server = TcpStream::connect(target).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut bytes = Vec::new();
        while from_client.read_buf(&mut bytes).await? > 0 {
            while let Ok(Ok(1..)) = timeout(SILENCE, from_client.read_buf(&mut bytes)).await {}
            round_trips.fetch_add(1, Ordering::Relaxed);
            to_server.write_all(&std::mem::take(&mut bytes)).await?;
        }
        Ok(())
    };
    let responses = async {
        let mut bytes = vec![0; 256 << 10];
        while let count @ 1.. = from_server.read(&mut bytes).await? {
            sleep(TIME_PER_BYTE * count as u32).await;
            to_client.write_all(&bytes[..count]).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = responses => result,
    }
}

/// Returns the export of `count` keys, each with its own lease.
fn leased_records(count: usize, value: &str) -> String {
    String::from_iter((100..100 + count).map(|id| {
        json!({"key": format!("s/{id}"), "value": value, "lease": id.to_string(), "ttl": 600})
            .to_string()
            + "\n"
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn bulk_commands_do_not_wait_once_for_each_lease_or_key() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let (address, round_trips) = start_relay(&cluster.members[0]).await?;
    let [old, new] = ["old", "new"].map(|value| leased_records(200, value));
    for (command, input, output) in
        [("import", &*old, ""), ("import --overwrite", &*new, ""), ("export s/", "", &*new)]
    {
        let printed = Kvctl::at(&address).input(input).succeed(command)?;
        assert_eq!(printed.trim(), output.trim());
        let count = round_trips.swap(0, Ordering::Relaxed);
        ensure!(count < 100, "{command} took {count} round trips for 200 keys");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_of_many_leases_completes_under_a_low_rate_limit() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let records = leased_records(64, "v");
    Kvctl::patient(member).input(&records).succeed("import")?;
    // A burst may queue for 5 s, so this limit admits 48 of the 64 lookups.
    Kvctl::patient(member).succeed("limit set --address=127.0.0.1 --requests=8")?;
    let printed = Kvctl::patient(member).succeed("export s/")?;
    assert_eq!(printed.trim(), records.trim());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_completes_if_its_first_page_outlasts_the_timeout() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    for number in 0..100 {
        member.put(&format!("s/{number}"), vec![b'v'; 82_000]).await?;
    }
    let (address, _) = start_relay(member).await?;
    let lines = Kvctl::at(&address).succeed("--command-timeout=4s export s/")?;
    assert_eq!(lines.lines().count(), 100);
    Ok(())
}
