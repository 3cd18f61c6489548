//! Peer certificates that expire while the cluster runs.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::pki::{Authority, Issued, Leaf, Secret, Shift};
use kvd_tests::secure::Identity;
use kvd_tests::wait::DEADLINE;
use kvd_tests::{http, printed, shim};

/// Lifetime of the first certificates.
const LIFETIME: Duration = Duration::from_secs(3600);
const CLOSED: &str = "its certificate is no longer accepted";

/// Three members with mTLS between them. The serial number of each first certificate is its index plus 1.
struct Peers {
    cluster: Cluster,
    authority: Authority,
    secrets: Vec<Secret>,
}

impl Peers {
    /// Starts the members, and advances their clocks until their certificates have expired.
    async fn expired() -> Result<Peers> {
        let mut peers = Peers {
            cluster: Cluster::prepare_with_tls(3, &["--peer-client-cert-auth"], (false, true))?,
            authority: Authority::new("peers")?,
            secrets: Vec::new(),
        };
        let source = include_str!("../faults/backup/clock.c");
        let library = shim::compile(peers.cluster.folder(), "clock", source)?;
        let clock = peers.cluster.folder().join("ahead");
        fs::write(&clock, "")?;
        for member in &mut peers.cluster.members {
            member.set_variable("LD_PRELOAD", library.display());
            member.set_variable("KVD_TEST_CLOCK", clock.display());
        }
        let mut certificates = Vec::new();
        for index in 0..3 {
            let secret = Secret::new(
                &peers.cluster.folder().join(format!("tls{index}")),
                &[("cert", b""), ("key", b""), ("trusted-ca", b""), ("crl", b"")],
            )?;
            for name in ["cert", "key", "trusted-ca", "crl"] {
                let flag = format!("--peer-{name}-file={}", secret.path(name));
                peers.cluster.members[index].add_arguments(&[&flag]);
            }
            peers.secrets.push(secret);
            let leaf = Leaf {
                valid: (Shift::Ago(DEADLINE), Shift::In(LIFETIME)),
                ..Leaf::new("member", index as u64 + 1)
            };
            certificates.push(peers.install(index, &leaf, &[])?);
        }
        peers.cluster.start_all().await?;
        // Uses every connection that a later leader needs.
        for index in 0..3 {
            peers.cluster.move_leader(index).await?;
            peers.write_everywhere()?;
        }
        let identity = Identity::new(&peers.authority.pem(), certificates.last())?;
        let address = peers.cluster.members[2].peer_address();
        identity.get(&address, "/version").await?;
        fs::write(clock, (2 * LIFETIME.as_secs()).to_ne_bytes())?;
        ensure!(identity.get(&address, "/version").await.is_err());
        Ok(peers)
    }

    fn install(&mut self, index: usize, leaf: &Leaf, revoked: &[u64]) -> Result<Issued> {
        let issued = self.authority.issue(leaf)?;
        self.secrets[index].swap(&[
            ("cert", issued.cert.as_bytes()),
            ("key", issued.key.as_bytes()),
            ("trusted-ca", self.authority.pem().as_bytes()),
            ("crl", &self.authority.revoke(revoked)?),
        ])?;
        Ok(issued)
    }

    fn write_everywhere(&self) -> Result<()> {
        for member in &self.cluster.members {
            printed::at(member, "kvctl put a 1")?;
            let ready = http::get(&member.client_address(), "/readyz")?;
            ensure!(ready.status == 200, "{}", ready.body);
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_serves_with_expired_peer_certificates_and_through_their_renewal() -> Result<()> {
    let mut peers = Peers::expired().await?;
    let findings = String::from_utf8(peers.cluster.members[0].kvctl(&["doctor"])?.stdout)?;
    ensure!(findings.contains("peer port of m0 has expired"), "{findings}");
    for index in 0..3 {
        peers.write_everywhere()?;
        peers.install(index, &Leaf::new("member", 10), &[])?;
        let member = &peers.cluster.members[index];
        member.wait_log("new connections use them", DEADLINE).await?;
        if index < 2 {
            // New connections to the members that are not renewed fail.
            member.wait_log("keeping the established peer connections", DEADLINE).await?;
        }
        peers.cluster.move_leader(index).await?;
    }
    peers.write_everywhere()?;
    for member in &peers.cluster.members {
        ensure!(!member.log().contains(CLOSED), "{}", member.log());
    }
    peers.cluster.members[0].kill()?;
    peers.cluster.restart(0).await?;
    peers.write_everywhere()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_closes_a_peer_connection_that_has_survived_its_expiry() -> Result<()> {
    let mut peers = Peers::expired().await?;
    for index in [1, 2] {
        peers.install(index, &Leaf::new("member", 10), &[1])?;
        let member = &peers.cluster.members[index];
        member.wait_log(CLOSED, DEADLINE).await?;
        member.wait_log("serial 01 revoked", DEADLINE).await?;
    }
    let members = &peers.cluster.members;
    ensure!(printed::at(&members[0], "kvctl --command-timeout=1s put a 2").is_err());
    printed::at(&members[1], "kvctl put a 2")?;
    Ok(())
}
