//! Real S3 servers: SeaweedFS, and rclone, which has no conditional puts.
//!
//! The XML API of Google Cloud Storage has the same requests, so rclone also stands in for that.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::ports::Port;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, programs};

use super::bucket::SECRET;
use super::{open, restore, wait_fresh};

/// Returns the path of a server's program.
fn program(name: &str) -> Result<PathBuf> {
    Ok(programs::folder("KVD_S3_BIN")?.join(name))
}

async fn works_as_s3(port: &Port) -> Result<()> {
    let variables = [
        ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", port.number())),
        ("AWS_ACCESS_KEY_ID", "test".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ("AWS_REGION", "us-east-1".to_owned()),
    ];
    works("s3://bucket/prod", &variables).await
}

/// Backs up to `url`, and restores from it.
async fn works(url: &str, variables: &[(&str, String)]) -> Result<()> {
    let arguments =
        ["--backup-to", url, "--backup-interval", "200ms", "--backup-verify-interval", "1s"];
    let mut cluster = Cluster::prepare(1, &arguments)?;
    for (name, value) in variables {
        cluster.members[0].set_variable(name, value);
    }
    cluster.start_all().await?;
    let mut revisions = Vec::new();
    for number in 0..30 {
        revisions.push(cluster.members[0].put("a", number.to_string()).await?);
    }
    wait_fresh(&cluster.members[0]).await?;
    let member = &cluster.members[0];
    wait::until("a verification", DEADLINE, || async {
        ensure!(member.metric("kvd_backup_last_proof_ok")? == 1.0, "{}", super::status(member)?);
        Ok(())
    })
    .await?;
    let wanted = member.hash_kv(revisions[15]).await?.hash;
    cluster.members[0].kill()?;
    let dir = cluster.folder().join("restored");
    restore(url, &["--revision", &revisions[15].to_string()], &dir, variables)?;
    let store = open(&dir)?;
    ensure!(store.hash_history(0)?.hash == wanted);
    store.close();
    Ok(())
}

async fn wait_port(port: &Port) -> Result<()> {
    wait::until("the server", DEADLINE, || async {
        std::net::TcpStream::connect(("127.0.0.1", port.number()))?;
        Ok(())
    })
    .await
}

async fn start_rclone(program: &Path, folder: &Path, flags: &[&str]) -> Result<(Process, Port)> {
    fs::create_dir_all(folder.join("data/bucket"))?;
    let port = Port::reserve()?;
    let mut command = Command::new(program);
    command.args(["serve", "s3", "data"]).args(flags);
    command.arg(format!("--addr=127.0.0.1:{}", port.number()));
    let rclone = Process::start(command, folder, "log")?;
    wait_port(&port).await?;
    Ok((rclone, port))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_S3_BIN"]
async fn rclone_holds_a_backup() -> Result<()> {
    let program = program("rclone")?;
    let folder = tempfile::tempdir()?;
    let key = format!("--auth-key=test,{SECRET}");
    let (_rclone, port) = start_rclone(&program, folder.path(), &[&key]).await?;
    works_as_s3(&port).await
}

/// The member signs its tokens with the key of a service account. rclone does not check them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_S3_BIN"]
async fn rclone_holds_a_backup_for_google_cloud() -> Result<()> {
    let program = program("rclone")?;
    let folder = tempfile::tempdir()?;
    let (_rclone, port) = start_rclone(&program, folder.path(), &[]).await?;
    let account = serde_json::json!({
        "type": "service_account",
        "client_email": "backup@example.com",
        "private_key_id": "1",
        "private_key": rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256)?.serialize_pem(),
    });
    let key_file = folder.path().join("account.json");
    fs::write(&key_file, account.to_string())?;
    let variables = [
        ("GOOGLE_APPLICATION_CREDENTIALS", key_file.display().to_string()),
        ("GOOGLE_BASE_URL", format!("http://127.0.0.1:{}", port.number())),
    ];
    works("gs://bucket/prod", &variables).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_S3_BIN"]
async fn seaweedfs_holds_a_backup() -> Result<()> {
    let program = program("weed")?;
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    fs::create_dir_all(&data)?;
    let identity = format!(
        r#"{{"identities":[{{"name":"test","credentials":[{{"accessKey":"test","secretKey":"{SECRET}"}}],
        "actions":["Admin","Read","Write","List"]}}]}}"#
    );
    fs::write(folder.path().join("s3.json"), identity)?;
    let mut command = Command::new(program);
    command.args(["server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"]);
    command.args(["-s3.config=s3.json", "-s3.port.iceberg=0"]);
    // It would take credentials in its environment as another identity.
    command.env_remove("AWS_ACCESS_KEY_ID");
    command.env_remove("AWS_SECRET_ACCESS_KEY");
    command.arg(format!("-dir={}", data.display()));
    let mut ports = Vec::new();
    for delta in ["s3", "filer", "master", "volume"] {
        let http = Port::reserve()?;
        let grpc = Port::reserve()?;
        command.arg(format!("-{delta}.port={}", http.number()));
        command.arg(format!("-{delta}.port.grpc={}", grpc.number()));
        ports.extend([http, grpc]);
    }
    let _weed = Process::start(command, folder.path(), "log")?;
    wait_port(&ports[0]).await?;
    let filer = format!("127.0.0.1:{}", ports[2].number());
    wait::until("a bucket", DEADLINE, || async {
        let made = http::post(&filer, "/buckets/bucket/", "")?;
        ensure!(made.status == 201, "{made:?}");
        Ok(())
    })
    .await?;
    works_as_s3(&ports[0]).await
}
