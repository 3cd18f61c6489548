//! Auto mode with TLS on both ports, and with users.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::pki::{Authority, Leaf, Secret};
use kvd_tests::require;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::set::Set;

/// `kvctl` with the flags that give it access.
struct Admin {
    flags: Vec<String>,
}

impl Admin {
    fn new(flags: &[&str]) -> Admin {
        Admin { flags: flags.iter().map(|flag| (*flag).to_owned()).collect() }
    }

    fn run(&self, set: &Set, at: usize, words: &[&str]) -> Result<String> {
        Kvctl::of(&set.members[at]).flags(&self.flags).succeed(words)
    }

    fn status(&self, set: &Set, at: usize) -> Result<Value> {
        let json = self.run(set, at, &["autopilot", "status", "-w", "json"])?;
        Ok(serde_json::from_str(&json)?)
    }

    /// Waits until exactly these members are healthy voters, and returns their IDs.
    async fn settled(&self, set: &Set, at: usize, names: &[&str]) -> Result<Vec<String>> {
        wait::until("the members", DEADLINE, || async {
            let status = self.status(set, at)?;
            let mut members: Vec<(String, String)> = Vec::new();
            for member in status["members"].as_array().context("members")? {
                let text = |field: &str| member[field].as_str().unwrap_or_default().to_owned();
                members.push((text("name"), text("id")));
            }
            members.sort();
            let is_whole = status["healthy"] == true && status["voters"] == names.len();
            ensure!(is_whole && members.iter().map(|(name, _)| name).eq(names), "{status:#}");
            Ok(members.into_iter().map(|(_, id)| id).collect())
        })
        .await
    }

    async fn put(&self, set: &Set, at: usize, key: &str) -> Result<()> {
        wait::until("a write", DEADLINE, || async {
            self.run(set, at, &["put", key, "v"]).map(drop)
        })
        .await
    }

    async fn has(&self, set: &Set, at: usize, key: &str) -> Result<bool> {
        let value = wait::until("a read", DEADLINE, || async {
            self.run(set, at, &["get", key, "--print-value-only"])
        })
        .await?;
        Ok(value == "v\n")
    }

    /// A fourth member joins, another one loses its disk, and the fourth leaves while it is the
    /// leader.
    async fn joins_heals_and_leaves(&self, set: &mut Set) -> Result<()> {
        let three = ["db-0", "db-1", "db-2"];
        let four = ["db-0", "db-1", "db-2", "db-3"];
        let before = self.settled(set, 0, &three).await?;
        self.put(set, 0, "before").await?;
        set.want(4)?;
        set.show(&[0, 1, 2, 3])?;
        set.start(3)?;
        set.members[3].wait_ready(DEADLINE).await?;
        let grown = self.settled(set, 0, &four).await?;
        ensure!(self.has(set, 3, "before").await?, "db-3 has joined");

        set.members[2].kill()?;
        std::fs::remove_dir_all(set.members[2].data_dir())?;
        set.start(2)?;
        set.members[2].wait_ready(DEADLINE).await?;
        let healed = self.settled(set, 1, &four).await?;
        ensure!(healed[2] != before[2] && healed[3] == grown[3], "{healed:?}");
        ensure!(self.has(set, 2, "before").await?, "db-2 is back");

        wait::until("db-3 leads", DEADLINE, || async {
            let status = self.status(set, 3)?;
            if status["leader"] != healed[3] {
                // Only the current leader does this; the others refuse.
                for at in 0..3 {
                    drop(self.run(set, at, &["move-leader", &healed[3]]));
                }
            }
            ensure!(status["leader"] == healed[3], "{status:#}");
            Ok(())
        })
        .await?;
        set.want(3)?;
        set.members[3].signal(Signal::TERM)?;
        let ended = set.members[3].wait_exit(DEADLINE).await?;
        ensure!(ended.success(), "{ended}: {}", set.members[3].log());
        self.settled(set, 0, &three).await?;
        self.put(set, 2, "after").await?;
        ensure!(self.has(set, 1, "after").await?);
        Ok(())
    }
}

/// Issues a certificate for `name` by the authority `by`. Returns the files, which are below
/// `folder`, and the paths of certificate, key and authority.
fn secret(folder: &Path, by: &str, name: &str) -> Result<(Secret, [String; 3])> {
    let authority = Authority::new(by)?;
    let leaf = authority.issue(&Leaf::new(name, 1))?;
    let authority = authority.pem();
    let files = [
        ("tls.crt", leaf.cert.as_bytes()),
        ("tls.key", leaf.key.as_bytes()),
        ("ca.crt", authority.as_bytes()),
    ];
    let secret = Secret::new(&folder.join(by), &files)?;
    let paths = ["tls.crt", "tls.key", "ca.crt"].map(|file| secret.path(file));
    Ok((secret, paths))
}

#[tokio::test]
async fn members_with_tls_on_both_ports_join_heal_and_leave() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (_secret, [cert, key, ca]) = secret(folder.path(), "ours", "member")?;
    let arguments = [
        "--cert-file",
        &cert,
        "--key-file",
        &key,
        "--trusted-ca-file",
        &ca,
        "--client-cert-auth",
        "--peer-cert-file",
        &cert,
        "--peer-key-file",
        &key,
        "--peer-trusted-ca-file",
        &ca,
        "--peer-client-cert-auth",
    ];
    let mut set = Set::new(4, &arguments)?;
    set.add_replicas_file();
    for member in &mut set.members {
        member.use_tls(true, true);
    }
    set.want(3)?;
    set.start_all(3).await?;
    let admin = Admin::new(&["--cacert", &ca, "--cert", &cert, "--key", &key]);
    admin.joins_heals_and_leaves(&mut set).await?;
    let unknown = Admin::new(&["--cacert", &ca]);
    ensure!(unknown.status(&set, 0).is_err(), "without a certificate nothing is told");

    // Members refuse to talk to one with a certificate of another authority. It reports that.
    let (_secret, [cert, key, ca]) = secret(folder.path(), "others", "stranger")?;
    set.add(
        "db-2",
        "stranger",
        &[
            "--peer-cert-file",
            &cert,
            "--peer-key-file",
            &key,
            "--peer-trusted-ca-file",
            &ca,
            "--peer-client-cert-auth",
        ],
    )?;
    set.members[4].use_tls(false, true);
    set.show(&[0, 1, 2, 4])?;
    set.start(4)?;
    wait::until("it is seen that nobody answers", DEADLINE, || async {
        let status = set.status(4)?;
        let processes = status["seen"].as_array().context("seen")?;
        let is_refused =
            |process: &Value| process["state"].as_str().unwrap_or_default().contains("cert");
        ensure!(
            status["phase"] == "waiting"
                && processes.len() >= 3
                && processes.iter().all(is_refused),
            "{status:#}"
        );
        Ok(())
    })
    .await?;
    admin.settled(&set, 0, &["db-0", "db-1", "db-2"]).await?;
    Ok(())
}

#[tokio::test]
async fn members_of_a_cluster_with_users_join_heal_and_leave() -> Result<()> {
    let mut set = Set::new(4, &[])?;
    set.add_replicas_file();
    set.want(3)?;
    set.start_all(3).await?;
    let nobody = Admin::new(&[]);
    nobody.settled(&set, 0, &["db-0", "db-1", "db-2"]).await?;
    for words in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        nobody.run(&set, 0, words)?;
    }
    let root = Admin::new(&["--user", "root:secret"]);
    root.joins_heals_and_leaves(&mut set).await?;

    let status = root.status(&set, 2)?;
    ensure!(status["from_leader"] == true && status["voters"] == 3, "{status:#}");
    let status = nobody.status(&set, 2)?;
    ensure!(status == json!({ "healthy": status["healthy"] }), "{status:#}");
    // The member that lost its disk knows the same users and tokens as the others.
    let address = set.members[2].client_address();
    let plain = http::get(&address, "/v1/autopilot")?;
    ensure!(plain.status == 200, "{plain:?}");
    let result = nobody.run(&set, 2, &["get", "before"]);
    let denied = format!("{:#}", result.err().context("it must be refused")?);
    ensure!(denied.contains("user name is empty"), "{denied}");
    let who = json!({ "name": "root", "password": "secret" }).to_string();
    let reply = http::post(&set.members[0].client_address(), "/v3/auth/authenticate", &who)?;
    let token = reply.json()?["token"].as_str().unwrap_or_default().to_owned();
    ensure!(!token.is_empty(), "{reply:?}");
    wait::until("the token counts there too", DEADLINE, || async {
        let reply = http::request_with(
            &address,
            "POST",
            "/v3/kv/range",
            &format!("Authorization: {token}\r\n"),
            &json!({ "key": "YmVmb3Jl" }).to_string(),
        )?;
        ensure!(reply.status == 200, "{reply:?}");
        require!(reply.body.contains("\"count\":\"1\""), "{reply:?}");
        Ok(())
    })
    .await
}
