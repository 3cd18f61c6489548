//! kvd's image in place of etcd's. A chroot stands in for the container, and a tmpfs for each volume.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::printed;
use kvd_tests::wait::DEADLINE;

/// Runs the program `$0` in `$ROOT`, with `$VOLUMES` mounted.
const CONTAINER: &str = r#"
    mkdir -p "$ROOT/var/lib/kvd"; cd "$ROOT"
    for dir in /proc /dev /etc /usr /lib*; do mkdir -p ".$dir"; mount --rbind "$dir" ".$dir"; done
    for dir in $VOLUMES; do mkdir -p ".$dir"; mount -t tmpfs volume ".$dir"; done
    touch kvd; mount --bind "$0" kvd
    exec unshare --root=. --wd=/var/lib/kvd /kvd "$@""#;
const FINDING: &str = "container's own layer";

/// Prepares a member without `--data-dir`, with the variables of the Dockerfile.
fn container(volumes: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(1, &["--data-dir="])?;
    let root = cluster.folder().join("root");
    let member = &mut cluster.members[0];
    member.run_under(["unshare", "--mount", "sh", "-ec", CONTAINER].map(String::from).into());
    member.set_variable("ROOT", root.display());
    member.set_variable("VOLUMES", volumes);
    let dockerfile = fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/docker/Dockerfile"),
    )?;
    for (name, value) in
        dockerfile.lines().filter_map(|line| line.strip_prefix("ENV ")?.split_once('='))
    {
        member.set_variable(name, value);
    }
    Ok(cluster)
}

async fn start_and_examine(cluster: &mut Cluster) -> Result<String> {
    cluster.start_all().await?;
    let (_, findings) = Kvctl::patient(&cluster.members[0]).code_and_text("doctor --production")?;
    ensure!(findings.contains("backup is off"), "{findings}");
    Ok(findings)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_first_start_beside_etcds_volume_is_refused() -> Result<()> {
    for (volume, data_dir) in [
        ("/bitnami", "/bitnami/etcd/data"),
        ("/bitnami/etcd", "/bitnami/etcd/data"),
        ("/bitnami/etcd/data", "/bitnami/etcd/data"),
        ("/var/lib/etcd", "/var/lib/etcd/m0.etcd"),
    ] {
        let mut cluster = container(volume)?;
        cluster.spawn(0)?;
        ensure!(cluster.members[0].wait_exit(DEADLINE).await?.code() == Some(1));
        let log = cluster.members[0].log();
        ensure!(
            log.contains(&format!("ETCD_DATA_DIR={data_dir},")) && log.contains("kvutl migrate"),
            "{log}"
        );
        ensure!(!cluster.folder().join("root/var/lib/kvd/m0.etcd").exists());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_trial_starts_and_restarts_but_is_not_fit_for_production() -> Result<()> {
    let mut cluster = container("/var/lib/etcd/certs")?;
    let findings = start_and_examine(&mut cluster).await?;
    ensure!(findings.contains(FINDING), "{findings}");
    let member = &mut cluster.members[0];
    member.wait_log(r#""status":"SERVING""#, DEADLINE).await?;
    member.kill()?;
    member.set_variable("VOLUMES", "/var/lib/etcd");
    cluster.restart(0).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn data_on_a_volume_or_on_a_host_is_accepted() -> Result<()> {
    let mut with_data_dir = container("/bitnami/etcd")?;
    with_data_dir.members[0].add_arguments(&["--data-dir=/bitnami/etcd/data"]);
    let mut host = container("/var/lib/etcd")?;
    host.members[0].set_variable("KVD_IN_IMAGE", "");
    for mut cluster in [container("/var/lib/etcd /var/lib/kvd")?, with_data_dir, host] {
        let findings = start_and_examine(&mut cluster).await?;
        ensure!(!findings.contains(FINDING), "{findings}");
    }
    Ok(())
}

#[test]
fn a_denied_volume_gets_advice_that_works() -> Result<()> {
    // Without its capabilities, root is bound by permissions too.
    const SCRIPT: &str = r#"
        mkdir -p closed/member empty; chmod 0 closed; chmod 500 empty; trap 'chmod 700 closed' EXIT
        limited=; [ "$(id -u)" != 0 ] || limited='setpriv --inh-caps=-all --bounding-set=-all'
        ! $limited kvutl migrate --from=closed --data-dir=new 2>&1
        ! $limited kvd --check-config --data-dir=empty 2>&1
        ! $limited kvd --check-config --data-dir=empty/data 2>&1"#;
    let folder = tempfile::tempdir()?;
    let text = printed::succeed(printed::shell(SCRIPT)?.current_dir(folder.path()))?;
    for advice in ["cannot read closed: Permission denied", "`chown -R`", "/empty/data for user"] {
        ensure!(text.contains(advice), "no {advice} in {text}");
    }
    Ok(())
}
