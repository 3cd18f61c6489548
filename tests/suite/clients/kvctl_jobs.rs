//! `kvctl` in unattended jobs: beside other jobs, without a home directory, and behind a firewall.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::hosts::{isolated, replace};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use socket2::{Domain, Socket, Type};

use crate::kvctl_scripts::Shell;

fn part_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder)? {
        paths.push(entry?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "part"));
    Ok(paths)
}

#[tokio::test]
async fn overlapping_saves_both_succeed_and_remove_only_the_files_of_killed_jobs() -> Result<()> {
    let mut shell = Shell(Cluster::start(1, &[]).await?);
    let slow_cluster = Cluster::start(1, &[]).await?;
    let slow_member = &slow_cluster.members[0];
    let revision = slow_member.put("slow", "1").await?;
    slow_member.pause()?;
    let folder = shell.0.folder().to_owned();
    let url = slow_member.client_url();
    let flags = format!("--endpoints={url} --dial-timeout=5m --command-timeout=5m");
    let mut slow = shell.spawn(&format!("exec kvctl snapshot save s.db {flags}"), "slow")?;
    let running = wait::until("the slow job's file", DEADLINE, || async {
        part_files(&folder)?.pop().context("no file")
    })
    .await?;
    let offline =
        format!("kvutl snapshot save s.db --data-dir={}", shell.0.members[0].data_dir().display());
    for save in ["kvctl snapshot save s.db", &offline] {
        let mut killed =
            shell.spawn(&format!("exec kvctl snapshot save old.db {flags}"), "killed")?;
        wait::until("the second file", DEADLINE, || async {
            ensure!(part_files(&folder)?.len() == 2);
            Ok(())
        })
        .await?;
        killed.signal(Signal::KILL)?;
        killed.wait_exit(DEADLINE).await?;
        shell.run(&format!("{save} && kvutl snapshot status s.db"))?;
        assert_eq!(part_files(&folder)?, std::slice::from_ref(&running));
        if save != offline {
            shell.0.members[0].terminate(DEADLINE).await?;
        }
    }
    slow_member.signal(Signal::CONT)?;
    ensure!(slow.wait_exit(DEADLINE).await?.success(), "{}", slow.log());
    shell.expect("kvutl snapshot status s.db -w json", 0, &format!("\"revision\":{revision},"))?;
    ensure!(part_files(&folder)?.is_empty());

    // This name leaves no room for the suffix of a temporary file.
    let long_name = "s".repeat(250);
    shell.run(&format!("kvctl snapshot save {long_name} {flags} && test -s {long_name}"))?;

    // kvutl writes through a link, so it refuses a file that another job has locked.
    let target = File::open(folder.join("s.db"))?;
    target.lock()?;
    let through_link = offline.replace("save s.db", "save link");
    shell.expect(&format!("ln -s s.db link; ! {through_link}"), 0, "another job is writing")?;
    shell.run("kvutl snapshot status s.db")?;
    Ok(())
}

#[tokio::test]
async fn a_job_with_endpoints_needs_no_home_directory() -> Result<()> {
    let shell = Shell(Cluster::start(1, &[]).await?);
    // Not even root can enter a link to itself.
    shell.run("ln -s home home; mkdir -p .config/kvd; echo damaged >.config/kvd/profiles.json")?;
    let flag = format!("--endpoints={}", shell.0.members[0].client_url());
    for (line, code, text) in [
        ("kvctl put a 1", 0, "OK"),
        (&format!("unset KVCTL_ENDPOINTS; kvctl put a 2 {flag}"), 0, "OK"),
        ("unset KVCTL_ENDPOINTS; kvctl snapshot status none", 1, "add --endpoints"),
        ("kvctl get a --profile=prod", 1, "profiles.json"),
        ("KVCTL_PROFILE=prod kvctl get a", 1, "profiles.json"),
        ("HOME=$PWD kvctl get a", 1, "profiles.json"),
    ] {
        shell.expect(
            &format!("unset XDG_CONFIG_HOME; export HOME=$PWD/home; {line}"),
            code,
            text,
        )?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn tls_and_api_2_fall_back_from_a_silent_ipv6_address() -> Result<()> {
    if !isolated("kvctl_jobs::tls_and_api_2_fall_back_from_a_silent_ipv6_address")? {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    replace(folder.path(), "/etc/hosts", "::1 store.test\n127.0.0.1 store.test\n")?;
    replace(folder.path(), "/etc/nsswitch.conf", "hosts: files\n")?;
    for has_tls in [true, false] {
        let flags: &[&str] = if has_tls { &["--auto-tls"] } else { &["--enable-v2"] };
        let mut cluster = Cluster::prepare_with_tls(1, flags, (has_tls, false))?;
        cluster.start_all().await?;
        let member = &cluster.members[0];
        // A listener with a full queue drops new connections, as a firewall does.
        let address: SocketAddr = member.client_address().replace("127.0.0.1", "[::1]").parse()?;
        let listener = Socket::new(Domain::IPV6, Type::STREAM, None)?;
        listener.bind(&address.into())?;
        listener.listen(0)?;
        let _queued = TcpStream::connect(address)?;
        let kvctl = Kvctl::at(&member.client_url().replace("127.0.0.1", "store.test"));
        if has_tls {
            kvctl.succeed(
                "put a 1 --insecure-skip-tls-verify --dial-timeout=20s --command-timeout=15s",
            )?;
        } else {
            kvctl.api_2().succeed("--no-sync --timeout=15s --total-timeout=15s set a 1")?;
        }
    }
    Ok(())
}
