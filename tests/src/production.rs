//! A cluster as in production: three members with mTLS, authentication, a backup and background traffic.
//!
//! It is set up with the commands of the manual. Its folder has `certs/`, with the CA and the certificates of
//! the members and of `root`, and `backup/`. The gRPC clients of each [`Member`] act as root.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use tokio::sync::oneshot;

use crate::cluster::Cluster;
use crate::member::Member;
use crate::pki::Issued;
use crate::printed;
use crate::secure::Identity;

/// The password of the user `root`.
pub const ROOT_PASSWORD: &str = "secret";
/// The key that the background traffic writes.
pub const TRAFFIC_KEY: &str = "traffic/tick";
/// Time between two puts through one member.
const TRAFFIC_PAUSE: Duration = Duration::from_millis(300);

/// The running cluster.
pub struct Production {
    /// Ends the traffic when it is dropped.
    traffic: Option<oneshot::Sender<()>>,
    /// The members.
    pub cluster: Cluster,
}

impl Production {
    /// Prepares and launches the members with more `arguments`.
    pub async fn start(arguments: &[&str]) -> Result<Production> {
        let mut production = Production::prepare(arguments)?;
        production.launch().await?;
        Ok(production)
    }

    /// Makes the certificates, and gives the members their flags and more `arguments`.
    pub fn prepare(arguments: &[&str]) -> Result<Production> {
        let mut cluster = Cluster::prepare_with_tls(3, &[], (true, true))?;
        let folder = cluster.folder().to_owned();
        printed::succeed(
            printed::shell("mkdir backup; kvctl certs user root")?.current_dir(&folder),
        )?;
        for member in &mut cluster.members {
            configure(member, &folder)?;
            member.add_arguments(arguments);
        }
        Ok(Production { traffic: None, cluster })
    }

    /// Starts the members, turns authentication on, and starts the traffic.
    pub async fn launch(&mut self) -> Result<()> {
        self.cluster.start_all().await?;
        self.run(&format!(
            "kvctl user add root:{ROOT_PASSWORD}; kvctl user grant-role root root; kvctl auth enable"
        ))?;
        self.traffic = Some(start_traffic(&self.cluster)?);
        Ok(())
    }

    /// Prepares another member with a certificate and the same backup. Does not add or start it.
    pub fn prepare_member(&self, name: &str) -> Result<Member> {
        let mut member = Member::new(name, &self.cluster.folder().join(name))?;
        member.use_tls(true, true);
        configure(&mut member, self.cluster.folder())?;
        Ok(member)
    }

    /// Returns a client with the certificate that `kvctl certs user` has made for `user`.
    pub fn identity(&self, user: &str) -> Result<Identity> {
        identity(self.cluster.folder(), user)
    }

    /// Returns the destination of the backup.
    pub fn backup_url(&self) -> String {
        backup_url(self.cluster.folder())
    }

    /// Returns a shell that runs `line` in the cluster's folder. There kvctl reaches all members as root.
    pub fn shell(&self, line: &str) -> Result<Command> {
        let mut command = printed::shell(line)?;
        self.cluster.members[0].direct_kvctl(&mut command);
        command
            .current_dir(self.cluster.folder())
            .env("KVCTL_ENDPOINTS", self.cluster.client_urls().join(","));
        Ok(command)
    }

    /// Runs `line` in [that shell](Production::shell). Returns its standard output.
    pub fn run(&self, line: &str) -> Result<String> {
        printed::succeed(&mut self.shell(line)?)
    }

    /// Ends the background traffic. A put that is under way may still be applied.
    pub fn stop_traffic(&mut self) {
        self.traffic = None;
    }
}

fn backup_url(folder: &Path) -> String {
    format!("file://{}/backup", folder.display())
}

fn identity(folder: &Path, user: &str) -> Result<Identity> {
    let issued = Issued {
        cert: fs::read_to_string(folder.join(format!("certs/{user}.crt")))?,
        key: fs::read_to_string(folder.join(format!("certs/{user}.key")))?,
    };
    Identity::new(&fs::read_to_string(folder.join("certs/ca.crt"))?, Some(&issued))
}

/// Gives a member its certificate and the backup.
fn configure(member: &mut Member, folder: &Path) -> Result<()> {
    let name = member.name().to_owned();
    let issue = format!("kvctl certs member {name} 127.0.0.1");
    printed::succeed(printed::shell(&issue)?.current_dir(folder))?;
    let certs = folder.join("certs").display().to_string();
    for port in ["--", "--peer-"] {
        member.add_arguments(&[
            &format!("{port}cert-file={certs}/{name}.crt"),
            &format!("{port}key-file={certs}/{name}.key"),
            &format!("{port}trusted-ca-file={certs}/ca.crt"),
            &format!("{port}client-cert-auth"),
        ]);
    }
    member.add_arguments(&[
        "--peer-cert-allowed-cn=kvd-member",
        &format!("--backup-to={}", backup_url(folder)),
        "--backup-interval=1s",
        "--bcrypt-cost=4",
    ]);
    member.set_identity(identity(folder, "root")?);
    member.set_certs(certs.into());
    Ok(())
}

/// Writes through every member until the result is dropped. It has a thread of its own, because tests block
/// theirs while they run a command.
fn start_traffic(cluster: &Cluster) -> Result<oneshot::Sender<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for member in &cluster.members {
        let identity = identity(cluster.folder(), "root")?;
        let address = member.client_address();
        runtime.spawn(async move {
            // Tests stop members, so a failure only leads to another connection.
            while keep_writing(&identity, &address).await.is_err() {
                tokio::time::sleep(TRAFFIC_PAUSE).await;
            }
        });
    }
    let (stop, stopped) = oneshot::channel();
    std::thread::spawn(move || runtime.block_on(stopped));
    Ok(stop)
}

async fn keep_writing(identity: &Identity, address: &str) -> Result<()> {
    let mut client = KvClient::new(identity.channel(address).await?);
    loop {
        let request = PutRequest {
            key: TRAFFIC_KEY.into(),
            value: address.to_owned().into(),
            ..PutRequest::default()
        };
        client.put(request).await?;
        tokio::time::sleep(TRAFFIC_PAUSE).await;
    }
}
