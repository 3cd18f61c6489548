//! Incidents on three members, through a forwarded port. The commands of each remedy are run as printed.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_client::{Client, GetOptions, PutOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, binary};
use kvd_tests::ports::Port;
use kvd_tests::{process, wait};

const LONG: Duration = Duration::from_secs(60);

/// Members that advertise a port on which nothing listens.
struct Forwarded {
    cluster: Cluster,
    _advertised: Port,
}

impl Forwarded {
    fn prepare(arguments: &[&str]) -> Result<Forwarded> {
        let port = Port::reserve()?;
        let advertised = format!("--advertise-client-urls=http://127.0.0.1:{}", port.number());
        Ok(Forwarded {
            cluster: Cluster::prepare(3, &[arguments, &[&advertised]].concat())?,
            _advertised: port,
        })
    }
}

/// Runs a command line of kvctl in a shell. Returns true if it succeeds, and both outputs.
pub(super) fn run(member: &Member, line: &str) -> Result<(bool, String)> {
    let mut command = Command::new("sh");
    command.env("KVCTL_ENDPOINTS", member.client_url());
    command
        .args(["-c", &format!("exec \"$0\" {line}")])
        .arg(binary("kvctl")?);
    let output = process::run_with(&mut command, "")?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.success(), text))
}

/// As [`run`], for a command that must succeed.
pub(super) fn succeed(member: &Member, line: &str) -> Result<String> {
    let (is_ok, text) = run(member, line)?;
    ensure!(is_ok, "kvctl {line}: {text}");
    Ok(text)
}

/// Waits until `doctor` reports `problem`. Returns all that it prints.
async fn diagnosis(member: &Member, problem: &str) -> Result<String> {
    wait::until(problem, LONG, || async {
        let (_, text) = run(member, "doctor")?;
        ensure!(text.contains(problem), "{text}");
        Ok(text)
    })
    .await
}

/// Runs the commands in the line after `problem`. Returns the output of the last one.
fn follow(member: &Member, text: &str, problem: &str) -> Result<String> {
    let mut lines = text.lines().skip_while(|line| !line.contains(problem));
    let remedy = lines.nth(1).context("a remedy")?;
    let commands = remedy.split('`').filter_map(|it| it.strip_prefix("kvctl "));
    let mut outputs = commands
        .map(|line| succeed(member, line))
        .collect::<Result<Vec<_>>>()?;
    outputs.pop().context("a command")
}

fn client(member: &Member) -> Result<Client> {
    let builder = Client::builder([member.client_url()]);
    Ok(builder.request_timeout(LONG).build()?)
}

/// Fills the store with the history of one key.
async fn fill(member: &Member) -> Result<()> {
    let client = client(member)?;
    for _ in 0..100 {
        if let Err(error) = client
            .put("big", vec![b'x'; 500_000], PutOptions::new())
            .await
        {
            ensure!(error.to_string().contains("space exceeded"), "{error}");
            return Ok(());
        }
    }
    anyhow::bail!("the quota is not reached")
}

async fn all_take_writes(cluster: &Cluster) -> Result<()> {
    for member in &cluster.members {
        let client = client(member)?;
        // The read waits until this member has applied what the remedy did.
        client.get("small", GetOptions::new()).await?;
        client
            .put("small", vec![b'x'; 100_000], PutOptions::new())
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_full_store_is_freed_by_each_printed_remedy() -> Result<()> {
    let mut forwarded = Forwarded::prepare(&["--quota-backend-bytes=6000000"])?;
    forwarded.cluster.start_all().await?;
    let (cluster, member) = (&forwarded.cluster, &forwarded.cluster.members[0]);
    fill(member).await?;
    let text = diagnosis(member, "out of space").await?;
    follow(member, &text, "out of space")?;
    all_take_writes(cluster).await?;
    follow(member, &text, "nearly full")?;

    fill(member).await?;
    let (_, text) = run(member, "put a 1")?;
    follow(member, &text, "space exceeded")?;
    all_take_writes(cluster).await
}

#[tokio::test]
async fn the_doctor_asks_and_then_frees_all_members() -> Result<()> {
    let mut forwarded = Forwarded::prepare(&["--quota-backend-bytes=6000000"])?;
    forwarded.cluster.start_all().await?;
    let (cluster, member) = (&forwarded.cluster, &forwarded.cluster.members[0]);
    fill(member).await?;
    let (is_ok, text) = run(member, "doctor --fix")?;
    ensure!(!is_ok && text.contains("nothing was changed"), "{text}");
    succeed(member, "compaction now")?;
    let (_, text) = run(member, "doctor --fix --yes")?;
    ensure!(text.contains("disarmed NOSPACE"), "{text}");
    all_take_writes(cluster).await
}

#[tokio::test]
async fn the_doctor_keeps_the_history_and_the_alarm_of_a_store_without_room() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    succeed(&cluster.members[0], "put a old")?;
    succeed(
        &cluster.members[0],
        &format!("put a {}", "x".repeat(50_000)),
    )?;
    cluster.members[0].terminate(LONG).await?;
    cluster.members[0].add_arguments(&["--quota-backend-bytes=10000"]);
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    ensure!(!run(member, "put b 1")?.0);
    let (is_ok, text) = run(member, "doctor --fix --yes")?;
    ensure!(!is_ok && text.contains("NOSPACE stays"), "{text}");
    ensure!(succeed(member, "get a --rev=2")? == "a\nold\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_and_their_busiest_client_are_seen_through_one() -> Result<()> {
    let mut forwarded = Forwarded::prepare(&[])?;
    let cluster = &mut forwarded.cluster;
    cluster.members[2].add_arguments(&["--election-timeout=10000"]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let text = diagnosis(member, "3 members: 1 finding").await?;
    ensure!(
        text.starts_with("--election-timeout differs: 1000 ms on m0, 10000 ms on m2"),
        "{text}"
    );
    for name in ["m1", "m0"] {
        let expected = format!("3 of 3 members answer, leader {name}");
        wait::until(&expected, LONG, || async {
            succeed(member, &format!("move-leader {name}"))?;
            let text = succeed(member, "top --once --interval=100ms")?;
            ensure!(text.starts_with(&expected), "{text}");
            Ok(())
        })
        .await?;
    }

    let client = client(&cluster.members[1])?;
    client
        .put("flood/key", vec![b'x'; 1 << 20], PutOptions::new())
        .await?;
    let flood = tokio::spawn(async move {
        while client.get("flood/key", GetOptions::new()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let text = diagnosis(member, "the client 127.0.0.1 takes 100 % of the load").await?;
    ensure!(text.contains("mostly for flood/"), "{text}");
    let overview: serde_json::Value =
        serde_json::from_str(&succeed(member, "top -w json --interval=100ms")?)?;
    flood.abort();
    ensure!(
        overview["addresses"][0]["latency_ms"].as_f64() > Some(0.0),
        "{overview}"
    );
    Ok(())
}

#[tokio::test]
async fn a_damaged_member_is_replaced_and_a_lost_quorum_recovered() -> Result<()> {
    let mut forwarded = Forwarded::prepare(&[])?;
    let cluster = &mut forwarded.cluster;
    cluster.start_all().await?;
    succeed(&cluster.members[0], "put kept 1")?;
    let (is_ok, text) = run(&cluster.members[0], "member replace m0")?;
    ensure!(!is_ok && text.contains("nothing was changed"), "{text}");
    let header = cluster.members[2].status().await?.header;
    let alarm = AlarmMember {
        member_id: header.context("a header")?.member_id,
        alarm: AlarmType::Corrupt.into(),
    };
    client(&cluster.members[0])?.alarm_raise(&alarm).await?;
    cluster.members[2].kill()?;
    let text = diagnosis(&cluster.members[0], "one more failure stops all writes").await?;
    ensure!(!text.contains("--force-new-cluster"), "{text}");
    ensure!(
        text.matches("`kvctl member replace m2`").count() == 2,
        "{text}"
    );
    let printed = follow(&cluster.members[0], &text, "the data of m2 differs")?;
    let flags: Vec<&str> = printed
        .lines()
        .next()
        .context("flags")?
        .split(' ')
        .collect();
    let flags: Vec<String> = flags.iter().map(|flag| flag.replace('\'', "")).collect();
    std::fs::remove_dir_all(cluster.members[2].data_dir())?;
    cluster.members[2].add_arguments(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.restart(2).await?;
    succeed(&cluster.members[2], "put kept 2")?;
    succeed(&cluster.members[0], "get kept")?;
    diagnosis(&cluster.members[0], "3 members: nothing was found").await?;

    cluster.members[1].kill()?;
    cluster.members[2].kill()?;
    let text = diagnosis(
        &cluster.members[0],
        "start m0 once with --force-new-cluster",
    )
    .await?;
    ensure!(!text.contains("kvctl member"), "{text}");
    cluster.members[0].kill()?;
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.restart(0).await?;
    ensure!(succeed(&cluster.members[0], "put kept 3 --prev-kv")? == "OK\nkept\n2\n");
    Ok(())
}
