//! Misspelled settings stop a new, empty cluster, and no other start. `--check-config` tells in advance.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::pki::Authority;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, process};

const FLAG: &str = "--config=kvd.yaml";
const WARNING: &str = "--config has no effect: write --config-file instead";

/// Starts the first member twice, because a refusal must leave nothing that makes the next start a restart.
async fn expect_refusal(cluster: &mut Cluster, reason: &str) -> Result<()> {
    let initial_cluster = cluster.initial_cluster().to_owned();
    let member = &mut cluster.members[0];
    for _ in 0..2 {
        member.start(&initial_cluster)?;
        assert_eq!(member.wait_exit(DEADLINE).await?.code(), Some(1));
        let log = member.log();
        let last = log.lines().last().context("a log line")?;
        ensure!(last.contains("new, empty cluster") && last.contains(reason), "{log}");
    }
    Ok(())
}

fn expect_finding(member: &Member, setting: &str) -> Result<()> {
    let findings = printed::at(member, "! kvctl doctor --production")?;
    let expected = format!("{} ignores the setting {setting}\n", member.name());
    ensure!(findings.contains(&expected), "{findings}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_refuses_the_config_flag_and_variable() -> Result<()> {
    expect_refusal(&mut Cluster::prepare(3, &[FLAG])?, WARNING).await?;
    let mut cluster = Cluster::prepare(1, &[])?;
    cluster.members[0].set_variable("KVD_CONFIG", "kvd.yaml");
    expect_refusal(&mut cluster, "write KVD_CONFIG_FILE").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelled_key_stops_the_first_start_but_not_a_restart() -> Result<()> {
    for has_autopilot in [false, true] {
        let mut cluster = Cluster::prepare(1, &[])?;
        let file = cluster.folder().join("kvd.yaml");
        let member = &mut cluster.members[0];
        member.add_arguments(&[&format!("--config-file={}", file.display())]);
        let mut correct = format!(
            "name: m0\ndata-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\n\
             listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\n",
            member.data_dir().display(),
            client = member.client_url(),
            peer = member.peer_url(),
        );
        if has_autopilot {
            correct += &format!(
                "initial-cluster-state: auto\nautopilot-bootstrap-expect: 1\ndiscovery-dns: {}\n",
                member.peer_address()
            );
        }
        let misspelled = format!("{correct}auto_compaction_retention: 1h\n");
        fs::write(&file, &misspelled)?;
        expect_refusal(&mut cluster, "write auto-compaction-retention").await?;
        fs::write(&file, format!("{correct}backup-keep: 30\n"))?;
        expect_refusal(&mut cluster, "write a duration with a unit").await?;
        fs::write(&file, correct)?;
        cluster.start_all().await?;
        cluster.members[0].terminate(DEADLINE).await?;
        fs::write(&file, misspelled + "backup-keep: 30\n")?;
        cluster.restart(0).await?;
        expect_finding(&cluster.members[0], "auto_compaction_retention")?;
        expect_finding(&cluster.members[0], "backup-keep: 30")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn late_and_added_members_join_with_a_warning() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[])?;
    let initial_cluster = cluster.initial_cluster().to_owned();
    cluster.members[0].start(&initial_cluster)?;
    cluster.restart(1).await?;
    cluster.members[2].add_arguments(&[FLAG]);
    cluster.restart(2).await?;

    let mut added = Member::new("added", &cluster.folder().join("added"))?;
    let add = format!("kvctl member add added --peer-urls={}", added.peer_url());
    wait::until("the addition", DEADLINE, || async { printed::at(&cluster.members[0], &add) })
        .await?;
    added.add_arguments(&[FLAG, "--initial-cluster-state=existing"]);
    added.start(&format!("{initial_cluster},added={}", added.peer_url()))?;
    added.wait_ready(DEADLINE).await?;
    ensure!(added.log().contains(WARNING), "{}", added.log());
    expect_finding(&cluster.members[2], "--config")
}

#[tokio::test(flavor = "multi_thread")]
async fn both_kinds_of_restore_start_with_a_warning() -> Result<()> {
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let mut source = Cluster::start(1, &[&format!("--backup-to={url}")]).await?;
    wait::until("a backup", DEADLINE, || async {
        printed::at(&source.members[0], "kvctl put a 1; kvctl backup now")
    })
    .await?;
    source.members[0].terminate(DEADLINE).await?;

    let offline = Cluster::prepare(1, &[FLAG])?;
    printed::succeed(&mut printed::shell(&format!(
        "kvutl restore {url} --name=m0 --data-dir={} --initial-cluster={} --initial-advertise-peer-urls={}",
        offline.members[0].data_dir().display(),
        offline.initial_cluster(),
        offline.members[0].peer_url()
    ))?)?;
    let at_start = Cluster::prepare(1, &[FLAG, &format!("--restore-from={url}")])?;
    for mut cluster in [offline, at_start] {
        cluster.start_all().await?;
        let member = &cluster.members[0];
        assert_eq!(printed::at(member, "kvctl get a")?, "a\n1\n");
        ensure!(member.log().contains(WARNING), "{}", member.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_refuses_a_restore_that_the_config_file_overrides() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &["--restore-from=file:///backup"])?;
    let member = &cluster.members[0];
    let file = cluster.folder().join("kvd.json");
    let settings = serde_json::json!({
        "data-dir": member.data_dir(),
        "listen-client-urls": member.client_url(),
        "advertise-client-urls": member.client_url(),
        "listen-peer-urls": member.peer_url(),
    });
    fs::write(&file, settings.to_string())?;
    cluster.members[0].add_arguments(&[&format!("--config-file={}", file.display())]);
    expect_refusal(&mut cluster, "write restore-from in the config file").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typo_in_a_variable_stops_the_first_start_but_not_a_restart() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    // Bitnami's image, Kubernetes and etcd 3.3 define these.
    for name in ["ETCD_CONF_FILE", "ETCD_PORT", "KVD_PORT", "ETCD_PEER_CA_FILE"] {
        cluster.members[0].set_variable(name, "x");
    }
    cluster.members[0].set_variable("KVD_BACKUP_KEY_FLIE", "key");
    expect_refusal(&mut cluster, "write KVD_BACKUP_KEY_FILE").await?;
    cluster.members[0].set_variable("KVD_BACKUP_KEY_FLIE", "");
    cluster.start_all().await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[0].set_variable("KVD_BACKUP_KEY_FLIE", "key");
    cluster.restart(0).await?;
    expect_finding(&cluster.members[0], "KVD_BACKUP_KEY_FLIE")
}

/// Runs `kvd --check-config` on a file with these `settings`. Returns whether it passes, and its output.
fn check_config(folder: &Path, settings: &str) -> Result<(bool, String)> {
    fs::write(folder.join("check.yaml"), settings)?;
    let mut command = Command::new(binary("kvd")?);
    command.current_dir(folder).args(["--check-config", "--config-file=check.yaml"]);
    let output = process::run_with(&mut command, "")?;
    let text = String::from_utf8([output.stderr, output.stdout].concat())?;
    Ok((output.status.success(), text))
}

#[tokio::test(flavor = "multi_thread")]
async fn check_config_judges_a_file_as_a_start_would_and_changes_nothing() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let folder = tempfile::tempdir()?;
    let files = Authority::new("authority")?.member_files(cluster.folder())?;
    let running = format!(
        "data-dir: {}\nlisten-client-urls: {}\n",
        member.data_dir().display(),
        member.client_url()
    );
    let copied = format!(
        "peer-transport-security:\n  peer-client-cert-auth: true\n  cert-file: {}\n  key-file: {}\n",
        files.cert, files.key
    );
    let generated = "listen-client-urls: https://127.0.0.1:1\nlog-outputs: [kvd.log]\n\
                     client-transport-security: {auto-tls: true}";
    let without_ca = format!(
        "listen-client-urls: https://127.0.0.1:1\n\
         client-transport-security: {{client-cert-auth: true, cert-file: {}, key-file: {}}}",
        files.cert, files.key
    );
    let restore = format!("restore-from: file://{}/missing\n", folder.path().display());
    for (settings, is_valid, expected) in [
        (&running[..], true, "valid for a restart"),
        (&format!("{running}storage-engine: sled"), false, "created with engine redb, not sled"),
        (&without_ca, true, "is set without --trusted-ca-file"),
        (&restore, false, "No such file or directory"),
        (&format!("{restore}follow: http://127.0.0.1:1"), false, "must start empty"),
        (&format!("{running}{restore}"), true, "valid for a restart"),
        (generated, true, "valid for a first start"),
        (&format!("{running}backup-key-flie: key"), true, "write backup-key-file"),
        (&format!("{running}backup-keep: 30"), false, "backup-keep: 30 has no effect"),
        ("force-new-cluster: true", false, "has no data"),
        ("data-dir: check.yaml/data", false, "Not a directory"),
        ("listen-peer-urls: http://192.0.2.1:2380", true, "no interface of this host"),
        ("log-outputs: [missing/kvd.log]\nenable-log-rotation: true", true, "valid for a first"),
        ("backup-key-flie: key", false, "new, empty cluster"),
        (&copied, false, "did you mean client-cert-auth?"),
        (
            &format!("{copied}  trusted-ca-file: {}", files.authority),
            true,
            "ignoring an unknown key",
        ),
        (&format!("{copied}  trusted-ca-file: missing.crt"), false, "missing.crt"),
        ("auth-token: jwt,priv-key=missing.key,sign-method=RS256", false, "missing.key"),
        ("log-outputs: [missing/kvd.log]", false, "check --log-outputs"),
        ("initial-cluster: other=http://127.0.0.1:1", false, "couldn't find local name"),
    ] {
        let (has_passed, text) = check_config(folder.path(), settings)?;
        ensure!(has_passed == is_valid && text.contains(expected), "{settings}\n{text}");
        assert_eq!(fs::read_dir(folder.path())?.count(), 1, "{settings}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn listeners_that_overlap_fail_check_config_and_a_start() -> Result<()> {
    const OVERLAP: &str = "their addresses overlap";
    let folder = tempfile::tempdir()?;
    for (clients, metrics, reuses_port, is_valid) in [
        ("http://127.0.0.1:1", "http://127.0.0.1:1", false, false),
        ("http://localhost:1", "http://0.0.0.0:1", false, false),
        ("http://0.0.0.0:1,http://127.0.0.1:1", "http://127.0.0.1:2", false, false),
        ("unix://socket:1", "unix://socket:1", true, false),
        ("http://127.0.0.1:1", "http://127.0.0.1:1", true, true),
        ("http://127.0.0.1:1,http://127.0.0.1:1", "http://127.0.0.2:1", false, true),
        ("http://0.0.0.0:1", "http://[::]:1", false, true),
        ("http://127.0.0.1:0", "http://127.0.0.1:0", false, true),
    ] {
        let settings = format!(
            "listen-client-urls: {clients}\nlisten-metrics-urls: {metrics}\n\
             socket-reuse-port: {reuses_port}"
        );
        let (has_passed, text) = check_config(folder.path(), &settings)?;
        ensure!(has_passed == is_valid && text.contains(OVERLAP) != is_valid, "{settings}\n{text}");
    }

    let mut cluster = Cluster::prepare(1, &[])?;
    let flag = format!("--listen-metrics-urls={}", cluster.members[0].peer_url());
    cluster.members[0].add_arguments(&[&flag]);
    cluster.spawn(0)?;
    let member = &mut cluster.members[0];
    assert_eq!(member.wait_exit(DEADLINE).await?.code(), Some(1));
    ensure!(member.log().contains(OVERLAP), "{}", member.log());
    Ok(())
}

#[test]
fn the_example_in_the_flag_reference_is_valid() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut blocks = include_str!("../../../docs/flags.md").split("```");
    let example = blocks.find_map(|block| block.strip_prefix("yaml")).context("the example")?;
    let (is_valid, output) = check_config(folder.path(), &example.replace("/var/lib/", ""))?;
    ensure!(is_valid, "{output}");
    Ok(())
}

#[test]
fn check_config_finds_what_would_stop_a_start_or_weaken_it() -> Result<()> {
    let folder = tempfile::tempdir()?;
    fs::create_dir_all(folder.path().join("old/member/snap"))?;
    fs::write(folder.path().join("old/member/snap/db"), "")?;
    let (is_valid, output) = check_config(folder.path(), "data-dir: old")?;
    ensure!(!is_valid && output.contains("this is etcd data"), "{output}");

    for (name, is_missing) in [("old", false), ("missing", true)] {
        let settings = format!("backup-to: file://{}/{name}", folder.path().display());
        let (is_valid, output) = check_config(folder.path(), &settings)?;
        ensure!(is_valid && output.contains("No such file") == is_missing, "{output}");
    }

    fs::write(folder.path().join("check.yaml"), "data-dir: new")?;
    let mut command = Command::new(binary("kvd")?);
    command.current_dir(folder.path()).args(["--check-config", "--config-file=check.yaml"]);
    let output = process::run_with(command.env("KVD_BACKUP_KEY_FILE", "key"), "")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && errors.contains("backup-key-file in the"), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_config_knows_the_members_place_in_its_cluster() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let settings = format!("data-dir: {}\n", cluster.members[2].data_dir().display());
    let forced = format!("{settings}force-new-cluster: true");
    wait::until("the warning", DEADLINE, || async {
        let (is_valid, text) = check_config(cluster.folder(), &forced)?;
        ensure!(
            is_valid && text.contains("expels") && text.contains(&cluster.members[0].peer_url()),
            "{text}"
        );
        Ok(())
    })
    .await?;
    let id = cluster.members[2].status().await?.header.context("a header")?.member_id;
    let remove = format!("kvctl member remove {id:x}");
    wait::until("the removal", DEADLINE, || async { printed::at(&cluster.members[0], &remove) })
        .await?;
    cluster.members[2].wait_exit(DEADLINE).await?;
    // A forced start would delete the record of the removal, but the check must not.
    ensure!(check_config(cluster.folder(), &forced)?.0);
    let (is_valid, text) = check_config(cluster.folder(), &settings)?;
    ensure!(!is_valid && text.contains("permanently removed"), "{text}");
    Ok(())
}

#[test]
#[ignore = "needs tmpfs"]
fn check_config_refuses_a_read_only_directory() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let script =
        r#"mount -t tmpfs -o ro none "$1" && exec "$0" --check-config --data-dir="$1/data""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(binary("kvd")?).arg(folder.path());
    let output = command.checked_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && errors.contains("Read-only file system"), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn log_rotation_creates_the_directory_that_check_config_lets_pass() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &["--enable-log-rotation"])?;
    let log = cluster.folder().join("var/log/kvd.log");
    cluster.members[0].add_arguments(&[&format!("--log-outputs=stderr,{}", log.display())]);
    cluster.start_all().await?;
    ensure!(log.exists());
    Ok(())
}
