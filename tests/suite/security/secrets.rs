//! Passwords and tokens in flags, variables and the config file reach no log and no page.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::ports::Port;
use kvd_tests::process::{Process, kvd};
use kvd_tests::wait::{self, DEADLINE};

#[tokio::test]
async fn a_refused_start_repeats_no_secret() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let files = [
        "listen-peer-urls: http://root:hush@127.0.0.1:1",
        "discovery-password: !!int hush",
        "discovery-config: {password:hush}",
    ];
    let mut commands = Vec::new();
    for (number, text) in files.iter().enumerate() {
        let name = format!("{number}.yaml");
        let text = format!("{text}\nheartbeat-interval: 0\n");
        std::fs::write(folder.path().join(&name), text)?;
        commands.push(kvd(&["--config-file", &name])?);
    }
    for (flag, value) in [
        ("follow", "http://root:hush@127.0.0.1:1"),
        ("follow", "root:hush,hush@127.0.0.1:1"),
        ("follow-user", "root:hush"),
        ("discovery-user", "root:hush"),
        ("discovery-token", "hush"),
        ("initial-cluster", "a=http://root:hush@127.0.0.1:1"),
        ("advertise-client-urls", "http://127.0.0.1:1/?token=hush"),
        ("backup-to", "key:hush@bucket"),
        ("autopilot-desired-replicas-url", "https://a/?token=hush"),
    ] {
        // The second flag stops the start if the first one does not.
        let stop = "--heartbeat-interval=0";
        commands.push(kvd(&[&format!("--{flag}"), value, stop])?);
        let mut command = kvd(&[stop])?;
        command.env(format!("ETCD_{flag}").to_uppercase().replace('-', "_"), value);
        commands.push(command);
    }
    commands.push(kvd(&["--backup-to=key:hush@bucket"])?);
    commands.push(kvd(&["--discovery-password", "two", "hush"])?);
    commands.push(kvd(&["---discovery-password=hush"])?);
    for command in commands {
        let line = format!("{command:?}");
        let mut process = Process::start(command, folder.path(), "log")?;
        let status = process.wait_exit(DEADLINE).await?;
        let log = process.log();
        ensure!(!status.success() && !log.is_empty(), "{line}: {status}");
        ensure!(!log.contains("hush"), "{line}: {log}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_member_shows_no_secret() -> Result<()> {
    let closed = Port::reserve()?;
    let closed = format!("127.0.0.1:{}", closed.number());
    // A new cluster would wait for the wanted number of members.
    let mut cluster = Cluster::start(1, &["--enable-pprof", "--log-level=debug"]).await?;
    let member = &mut cluster.members[0];
    member.kill()?;
    member.add_arguments(&[
        "--initial-cluster-state=auto",
        "--autopilot-bootstrap-expect=1",
        &format!("--discovery-dns={}", member.peer_address()),
        &format!("--autopilot-desired-replicas-url=http://{closed}/replicas?token=hush"),
        "--discovery-password=hush",
        "--backup-to=s3://bucket/path",
    ]);
    for (name, value) in [
        ("ETCD_DISCOVERY_USER", "root:hush"),
        ("ETCD_UNKNOWN_PASSWORD", "hush"),
        ("AWS_ENDPOINT_URL", &format!("http://user:hush@{closed}")),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "hush"),
        ("AWS_REGION", "here"),
    ] {
        member.set_variable(name, value);
    }
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let page = |path| http::get(&member.client_address(), path).map(|reply| reply.body);
    wait::until("a failed backup", DEADLINE, || async {
        ensure!(member.metric("kvd_backup_failures_total")? > 0.0);
        Ok(())
    })
    .await?;
    for path in ["/debug/vars", "/debug/pprof/cmdline", "/v1/autopilot", "/v1/backup"] {
        let body = page(path)?;
        ensure!(!body.contains("hush"), "{path}: {body}");
        ensure!(body.contains(&closed), "{path} names the address: {body}");
    }
    ensure!(!member.log().contains("hush"), "{}", member.log());
    Ok(())
}
