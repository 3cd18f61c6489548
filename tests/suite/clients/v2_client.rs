//! Commands of kvctl's API 2 that run until they are stopped, need certificates, or need a user.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::pki::{Authority, Leaf};
use kvd_tests::process::Process;
use kvd_tests::wait;
use kvd_tests::wait::SHORT_DEADLINE;
use rustix::process::Signal;

#[tokio::test]
async fn a_command_runs_for_each_change_until_it_is_interrupted() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let kvctl = Kvctl::at(&member.client_url()).api_2();
    let first = kvctl.succeed(&["-o", "extended", "set", "d/k", "zero"])?;
    let index =
        first.lines().find_map(|line| line.strip_prefix("Modified-Index: ")).context("an index")?;
    let script = "echo $ETCD_WATCH_ACTION $ETCD_WATCH_KEY=$ETCD_WATCH_VALUE \
                  $ETCD_WATCH_MODIFIED_INDEX >>events";
    let mut watch = kvctl.command("exec-watch --recursive")?;
    watch.args(["--after-index", index, "/d", "--", "sh", "-c", script]);
    let mut watch = Process::start(watch, folder.path(), "watch")?;
    kvctl.succeed(&["set", "d/k", "one"])?;
    kvctl.succeed(&["mkdir", "d/below"])?;
    kvctl.succeed(&["rm", "d/k"])?;
    // Each command is a process of its own, so they may end in any order.
    let index: u64 = index.parse()?;
    let expected = [format!("delete /d/k= {}", index + 3), format!("set /d/k=one {}", index + 1)];
    wait::until("both commands", SHORT_DEADLINE, || async {
        let text = std::fs::read_to_string(folder.path().join("events"))?;
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        ensure!(lines == expected, "{lines:?}: {}", watch.log());
        Ok(())
    })
    .await?;
    watch.wait_log("Ignored dir /d/below change", SHORT_DEADLINE).await?;
    watch.signal(Signal::INT)?;
    let status = watch.wait_exit(SHORT_DEADLINE).await?;
    ensure!(status.success(), "{status}: {}", watch.log());
    Ok(())
}

#[tokio::test]
async fn certificates_and_a_password_that_is_asked_for() -> Result<()> {
    let authority = Authority::new("authority")?;
    let folder = tempfile::tempdir()?;
    let leaf = authority.issue(&Leaf::new("member", 1))?;
    let path = |name: &str| folder.path().join(name).display().to_string();
    let ca = path("ca");
    let cert = path("cert");
    let key = path("key");
    std::fs::write(&ca, authority.pem())?;
    std::fs::write(&cert, &leaf.cert)?;
    std::fs::write(&key, &leaf.key)?;
    let files = ["--cert-file", &cert, "--key-file", &key];
    let server =
        [&files[..], &["--trusted-ca-file", &ca, "--client-cert-auth"], &["--bcrypt-cost", "4"]]
            .concat();
    let mut cluster = Cluster::prepare_with_tls(1, &server, (true, false))?;
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let secure = Kvctl::at(&member.client_url()).api_2().flags(&files).flags(&["--ca-file", &ca]);

    assert_eq!(secure.succeed(&["set", "k", "v"])?, "v\n");
    assert_eq!(secure.succeed(&["get", "k"])?, "v\n");
    let health = secure.succeed(&["cluster-health"])?;
    ensure!(health.ends_with("cluster is healthy\n"), "{health}");
    ensure!(health.contains("healthy result from https://"), "{health}");
    for (arguments, code, text) in [
        // The cases are: no certificate, no trusted authority, a certificate without its key.
        (&["--ca-file", &ca, "get", "k"][..], 2, "ertificate"),
        (&[&files[..], &["get", "k"]].concat()[..], 2, "ertificate"),
        (&["--cert-file", &cert, "get", "k"][..], 1, "KeyFile and CertFile must both be present"),
    ] {
        let output = Kvctl::at(&member.client_url()).api_2().output(arguments)?;
        let text_of = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        ensure!(text_of.contains(text), "{arguments:?}: {text_of}");
    }

    // Only root may use v2's keys while v3's auth is enabled.
    let v3 = Kvctl::of(member).flags(&["--cacert", &ca, "--cert", &cert, "--key", &key]);
    v3.succeed(&["user", "add", "root:secret"])?;
    v3.succeed(&["auth", "enable"])?;
    let nobody = secure.output(&["get", "k"])?;
    assert_eq!(nobody.status.code(), Some(4), "{nobody:?}");
    let output = secure.clone().input("secret\n").succeed(&["--username", "root", "get", "k"])?;
    assert_eq!(output, "Password: \nv\n");
    assert_eq!(secure.succeed(&["-u", "root:secret", "get", "k"])?, "v\n");
    let wrong = secure.input("wrong\n").output(&["--username", "root", "get", "k"])?;
    assert_eq!(wrong.status.code(), Some(4), "{wrong:?}");
    Ok(())
}
