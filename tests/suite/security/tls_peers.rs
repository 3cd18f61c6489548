//! Peer certificates that other members cannot use, and turning on peer TLS in a running cluster.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::pki::{Authority, Leaf, Secret};
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

/// Three members with valid peer certificates on disk.
struct Peers {
    cluster: Cluster,
    authority: Authority,
    secrets: Vec<Secret>,
}

impl Peers {
    /// Prepares members that do not use their certificates.
    fn prepare(cluster: Cluster) -> Result<Peers> {
        let mut peers = Peers { cluster, authority: Authority::new("peers")?, secrets: Vec::new() };
        for index in 0..3 {
            let folder = peers.cluster.folder().join(format!("tls{index}"));
            peers
                .secrets
                .push(Secret::new(&folder, &[("cert", b""), ("key", b""), ("trusted-ca", b"")])?);
            peers.install(index, &valid())?;
        }
        Ok(peers)
    }

    async fn start_with_tls() -> Result<Peers> {
        let mut peers = Peers::prepare(Cluster::prepare_with_tls(3, &[], (false, true))?)?;
        (0..3).for_each(|index| peers.configure(index));
        peers.cluster.start_all().await?;
        Ok(peers)
    }

    fn configure(&mut self, index: usize) {
        for name in ["cert", "key", "trusted-ca"] {
            let flag = format!("--peer-{name}-file={}", self.secrets[index].path(name));
            self.cluster.members[index].add_arguments(&[&flag]);
        }
    }

    fn install(&mut self, index: usize, leaf: &Leaf) -> Result<()> {
        let issued = self.authority.issue(leaf)?;
        self.secrets[index].swap(&[
            ("cert", issued.cert.as_bytes()),
            ("key", issued.key.as_bytes()),
            ("trusted-ca", self.authority.pem().as_bytes()),
        ])
    }

    /// Returns the warnings of the first member's `--check-config`.
    fn check_config(&self) -> Result<String> {
        let flags = self.cluster.members[0].command_line(self.cluster.initial_cluster());
        let output =
            Command::new(binary("kvd")?).args(flags).arg("--check-config").checked_output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stderr)?)
    }

    /// Stops a member, and changes its peer URL to https.
    async fn switch_url(&mut self, index: usize) -> Result<()> {
        let member = &mut self.cluster.members[index];
        let id = member.status().await?.header.context("a header")?.member_id;
        member.terminate(DEADLINE).await?;
        member.use_tls(false, true);
        let update = format!("kvctl member update {id:x} --peer-urls={}", member.peer_url());
        printed::at(&self.cluster.members[(index + 1) % 3], &update)?;
        Ok(())
    }
}

fn valid() -> Leaf {
    Leaf::new("member", 1)
}

fn of_another_host() -> Leaf {
    Leaf { names: vec!["127.0.0.9".to_owned()], ..valid() }
}

async fn wait_for_doctor(member: &Member, is_expected: impl Fn(&str) -> bool) -> Result<()> {
    wait::until("doctor's findings", DEADLINE, || async {
        let findings = String::from_utf8(member.kvctl(&["doctor"])?.stdout)?;
        ensure!(is_expected(&findings), "{findings}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_renewal_is_reported_until_it_is_corrected() -> Result<()> {
    let mut peers = Peers::start_with_tls().await?;
    ensure!(!peers.check_config()?.contains("would refuse"));
    for (leaf, warning, finding) in [
        (
            Leaf { uses: vec![ServerAuth], ..valid() },
            "clientAuth",
            "rejects this member: the certificate's",
        ),
        (of_another_host(), "not for 127.0.0.1", "lacks the address"),
        // Only the other members can notice this.
        (
            Leaf { uses: vec![ClientAuth], ..valid() },
            "serverAuth",
            "fail: the certificate's extended",
        ),
    ] {
        peers.install(0, &leaf)?;
        ensure!(peers.check_config()?.contains(warning), "{warning}");
        wait_for_doctor(&peers.cluster.members[0], |it| it.contains(finding)).await?;
        peers.cluster.members[0].put("a", "1").await?;
    }
    // A member that is down rejects nothing.
    peers.cluster.members[2].kill()?;
    peers.install(0, &valid())?;
    wait_for_doctor(&peers.cluster.members[0], |it| it.contains("m2") && !it.contains("TLS")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_blames_another_members_certificate_and_not_the_network() -> Result<()> {
    let mut peers = Peers::start_with_tls().await?;
    peers.cluster.members[0].terminate(DEADLINE).await?;
    peers.install(0, &of_another_host())?;
    peers.cluster.spawn(0)?;
    for (index, reason) in [(1, "valid for 127.0.0.9, not for 127.0.0.1"), (0, "lacks the address")]
    {
        let member = &peers.cluster.members[index];
        wait_for_doctor(member, |it| it.contains(reason) && !it.contains("the network between"))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_tls_if_a_url_changes_before_the_peers_have_the_ca() -> Result<()> {
    let mut peers = Peers::prepare(Cluster::start(3, &[]).await?)?;
    peers.configure(0);
    peers.switch_url(0).await?;
    peers.cluster.spawn(0)?;
    wait_for_doctor(&peers.cluster.members[1], |it| it.contains("new TLS connections from m1"))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_rolling_passes_turn_on_peer_tls_without_a_failed_write() -> Result<()> {
    let mut peers = Peers::prepare(Cluster::start(3, &[]).await?)?;
    for step in 0..6 {
        let index = step % 3;
        let stop = peers.cluster.folder().join(format!("stop{step}"));
        let script =
            format!("until kvctl put a 1 || exit; [ -e {} ]; do sleep 0.02; done", stop.display());
        let mut command = printed::shell(&script)?;
        peers.cluster.members[(index + 1) % 3].direct_kvctl(&mut command);
        let writer = tokio::task::spawn_blocking(move || printed::succeed(&mut command));
        if step < 3 {
            peers.configure(index);
            peers.cluster.members[index].terminate(DEADLINE).await?;
        } else {
            peers.switch_url(index).await?;
        }
        peers.cluster.restart(index).await?;
        std::fs::write(stop, "")?;
        writer.await??;
    }
    let members = printed::at(&peers.cluster.members[0], "kvctl member list")?;
    assert_eq!(members.matches("https://").count(), 3);
    peers.cluster.equal_hashes(DEADLINE).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_scheme_is_not_taken_for_a_quorum_loss() -> Result<()> {
    // With authentication on, doctor can read only the metrics.
    for (had_tls, has_login) in [(false, false), (true, true)] {
        let mut peers = Peers::prepare(Cluster::prepare_with_tls(3, &[], (false, had_tls))?)?;
        (0..3).for_each(|index| peers.configure(index));
        let cluster = &mut peers.cluster;
        cluster.start_all().await?;
        if has_login {
            printed::at(&cluster.members[0], "kvctl user add root:secret && kvctl auth enable")?;
        }
        let stored_url = cluster.members[0].peer_url();
        for member in &mut cluster.members {
            member.terminate(DEADLINE).await?;
            member.use_tls(false, !had_tls);
        }
        (0..3).try_for_each(|index| cluster.spawn(index))?;
        let line = cluster.members[0].wait_log_line("another scheme", DEADLINE).await?;
        ensure!(line.contains(&stored_url), "{line}");
        wait_for_doctor(&cluster.members[0], |it| {
            it.contains("another scheme") && !it.contains("force-new-cluster")
        })
        .await?;
        for member in &mut cluster.members {
            member.kill()?;
            member.use_tls(false, had_tls);
        }
        cluster.start_all().await?;
    }
    Ok(())
}
