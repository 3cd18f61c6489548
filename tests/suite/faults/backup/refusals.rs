//! A destination that refuses the uploads.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};

use super::bucket::{Behavior, Bucket};
use super::{URL, wait_fresh};

fn prepare() -> Result<Cluster> {
    Cluster::prepare(1, &[&format!("--backup-to={URL}"), "--backup-interval=200ms"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_credentials_file_is_read() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = prepare()?;
    let file = cluster.folder().join("credentials");
    let profile = "[default] # prod\naws_access_key_id = OLDKEY\naws_secret_access_key = s\n";
    fs::write(&file, profile)?;
    let member = &mut cluster.members[0];
    let [(name, endpoint), ..] = bucket.variables();
    member.set_variable(name, &endpoint);
    // A member that ignored the file must not ask the machine for its role.
    member.set_variable("AWS_METADATA_ENDPOINT", &endpoint);
    member.set_variable("AWS_SHARED_CREDENTIALS_FILE", file.display());
    bucket.set(Behavior::NeedsKey("OLDKEY"));
    cluster.start_all().await?;
    wait_fresh(&cluster.members[0]).await?;
    fs::write(&file, profile.replace("OLDKEY", "NEWKEY"))?;
    bucket.set(Behavior::NeedsKey("NEWKEY"));
    cluster.members[0].put("key", "1").await?;
    wait_fresh(&cluster.members[0]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_credentials_are_named() -> Result<()> {
    // The bucket also plays the metadata services of a machine without a role.
    let bucket = Bucket::start().await?;
    bucket.set(Behavior::Fails(404, "NotFound"));
    let [(_, endpoint), ..] = bucket.variables();
    let home = tempfile::tempdir()?;
    for (url, variable) in [
        ("s3://bucket", "AWS_ACCESS_KEY_ID"),
        ("gs://bucket", "GOOGLE_APPLICATION_CREDENTIALS"),
        ("az://bucket", "AZURE_STORAGE_ACCOUNT_KEY"),
    ] {
        let mut restore = Command::new(binary("kvutl")?);
        restore.args(["restore", url, "--data-dir"]).arg(home.path().join("data"));
        restore.env_clear().env("HOME", home.path()).env("AZURE_STORAGE_ACCOUNT_NAME", "account");
        for name in
            ["AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT", "GOOGLE_BASE_URL", "AZURE_ENDPOINT"]
        {
            restore.env(name, &endpoint);
        }
        for name in ["GCE_METADATA_HOST", "GCE_METADATA_IP"] {
            restore.env(name, endpoint.trim_start_matches("http://"));
        }
        restore.env("IDENTITY_ENDPOINT", format!("{endpoint}/metadata/identity/oauth2/token"));
        let refusal = format!("{:?}", printed::succeed(&mut restore));
        ensure!(
            refusal.contains(&format!("there are no credentials: set {variable}")),
            "{refusal}"
        );
        ensure!(refusal.contains("404 Not Found"), "the cause is missing: {refusal}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_after_the_end_is_read_only_if_the_cluster_was_quiet() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = prepare()?;
    bucket.give_to(&mut cluster.members[0]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    member.put("color", "red").await?;
    wait_fresh(member).await?;
    let mut get =
        printed::shell(&format!("kvctl get color --at=@$(date +%s) --from-backup={URL}"))?;
    get.envs(bucket.variables()).env("KVCTL_ENDPOINTS", member.client_url());
    let written = printed::at(member, "date +%s")?;
    wait::closely_until("the next second", DEADLINE, || async {
        ensure!(printed::at(member, "date +%s")? != written);
        Ok(())
    })
    .await?;
    ensure!(printed::succeed(&mut get)? == "color\nred\n");
    bucket.set(Behavior::RefusesAbove(0));
    member.put("color", "green").await?;
    let refusal = format!("{:?}", printed::succeed(&mut get));
    ensure!(refusal.contains("the backup ends with revision 2 (written at 2"), "{refusal}");
    Ok(())
}
