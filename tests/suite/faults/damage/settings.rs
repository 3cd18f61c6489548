//! A repair goes on with the settings that the member had.

use std::fs;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::pki::Authority;
use kvd_tests::wait::{self, DEADLINE};

use super::{break_structure, fill, until_repaired};

/// Lets a member repair itself twice. Its key comes from a pipe, and its other files are changed.
async fn repair_with(config_file: &str) -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[])?;
    let folder = cluster.folder().to_owned();
    Authority::new("ca")?.member_files(&folder)?;
    fs::write(folder.join("jwt"), "secret")?;
    let mut config = "scrub-interval: 1s\n\
        auth-token: jwt,priv-key=jwt,sign-method=HS256\n\
        peer-transport-security: {cert-file: tls.crt, key-file: /dev/fd/7}\n"
        .to_owned();
    for flag in cluster.members[0].command_line(cluster.initial_cluster()).chunks(2) {
        config += &format!("{}: {}\n", &flag[0][2..], flag[1]);
    }
    fs::write(folder.join("config"), config)?;
    let script = format!(r#"cd "$0" && exec "$1" --config-file {config_file} 7< <(cat tls.key)"#);
    let words = ["bash", "-c", &script, &folder.display().to_string()];
    cluster.members[0].run_under(words.map(str::to_owned).into());
    cluster.start_all().await?;
    fill(&cluster).await?;
    fs::write(folder.join("config"), "half: [written")?;
    fs::write(folder.join("tls.crt"), "")?;
    fs::remove_file(folder.join("jwt"))?;
    let member = &cluster.members[0];
    for count in 1..=2 {
        break_structure(member)?;
        until_repaired(member, count).await?;
    }
    wait::until("the report of the empty certificate", DEADLINE, || async {
        ensure!(member.metric("kvd_tls_reload_failing")? == 1.0);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_keeps_a_config_from_a_pipe() -> Result<()> {
    repair_with("/dev/stdin < <(cat config)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_ignores_an_edited_config() -> Result<()> {
    repair_with("config").await
}
