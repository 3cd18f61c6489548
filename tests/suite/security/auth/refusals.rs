//! What a refused tenant is told, and what the member logs about the refusal.

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_api::pb::etcdserverpb::{LeaseGrantRequest, PutRequest};
use kvd_api::pb::v3lockpb::LockRequest;
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::DEADLINE;
use kvd_tests::{http, printed, wait};

use super::session::{Session, refusal};

const DENIED: &str = "etcdserver: permission denied";
const GRANTS: &str = r#"shop may read and write the prefix "shop/", and may read the key "motd""#;
const USERS: &str = "enabled: true
users:
- {name: root, passwordEnv: PASSWORD, roles: [root]}
- {name: shop, passwordEnv: PASSWORD, roles: [shop]}
- {name: billing, passwordEnv: PASSWORD, roles: [billing]}
- {name: idle, passwordEnv: PASSWORD}
roles:
- {name: shop, permissions: [{access: readwrite, prefix: shop/}, {access: read, key: motd}]}
- {name: billing, permissions: [{access: readwrite, prefix: billing/}]}";

async fn start() -> Result<Cluster> {
    let cluster = Cluster::start(1, &["--bcrypt-cost=4", "--enable-v2"]).await?;
    let apply = format!("echo '{USERS}' | PASSWORD=pw kvctl --command-timeout=60s auth apply -");
    printed::at(&cluster.members[0], &apply)?;
    Ok(cluster)
}

/// Runs a command that must fail, with the password on standard input. Returns its standard error.
fn refused(member: &Member, user: &str, command: &str) -> Result<String> {
    let kvctl = format!("kvctl --command-timeout=60s --user={user} {command}");
    printed::at(member, &format!("! echo pw | {kvctl} 2>&1 >/dev/null"))
}

/// Waits for the log line that contains `text`, and checks that it contains `others` too. All texts have `'`
/// in place of an escaped quote.
async fn expect_line(member: &Member, text: &str, others: &[&str]) -> Result<()> {
    let line = member.wait_log_line(&text.replace('\'', "\\\""), DEADLINE).await?;
    for other in others.iter().chain(&["refused a request", "127.0.0.1:"]) {
        ensure!(line.contains(&other.replace('\'', "\\\"")), "no {other} in {line}");
    }
    Ok(())
}

#[tokio::test]
async fn kvctl_and_v1_tell_a_refused_user_what_it_may_access() -> Result<()> {
    let cluster = start().await?;
    let member = &cluster.members[0];
    let slash = r#""shop" differs from the permitted "shop/" only by a slash"#;
    assert_eq!(
        refused(member, "shop", "get --prefix shop")?,
        format!("{GRANTS}. {slash}.\nError: {DENIED}\n")
    );
    assert_eq!(refused(member, "shop", "put motd x")?, format!("{GRANTS}.\nError: {DENIED}\n"));
    // Without the slash, the key could only be read.
    assert_eq!(refused(member, "shop", "put /motd x")?, format!("{GRANTS}.\nError: {DENIED}\n"));
    for (user, command, text) in [
        ("shop", "get /motd", "only by a slash"),
        ("shop", "defrag", "requires the role root"),
        ("shop", "endpoint hashkv", "requires the role root"),
        ("shop", "watch --prefix shop", slash),
        ("shop", "put /shop/a 1", r#""/shop/a" differs from the permitted "shop/a""#),
        ("shop", "lock job", r#"uses the keys under "job/""#),
        ("shop", "user get billing", "requires the role root"),
        ("idle", "get a", "idle has no role that permits any key"),
    ] {
        let error = refused(member, user, command)?;
        ensure!(error.contains(text) && !error.contains("billing"), "{command}: {error}");
    }

    let login = format!("Authorization: Basic {}\r\n", STANDARD.encode("shop:pw"));
    let get = |path| http::request_with(&member.client_address(), "GET", path, &login, "");
    for (path, field) in [
        ("/v1/kv/shop?prefix", "error"),
        ("/v1/kv/shop?prefix&watch", "error"),
        ("/v1/folders?prefix=shop", "message"),
    ] {
        let reply = get(path)?;
        assert_eq!(reply.status, 403, "{path}");
        assert_eq!(reply.json()?[field], format!("{DENIED}: {GRANTS}. {slash}"), "{path}");
    }
    let v2_error = get("/v2/keys/shop")?.json()?;
    assert_eq!(v2_error["errorCode"], 110);
    ensure!(v2_error["cause"].to_string().contains("requires the user root"), "{v2_error}");
    Ok(())
}

#[tokio::test]
async fn the_log_names_the_user_and_the_missing_permission() -> Result<()> {
    let cluster = start().await?;
    let member = &cluster.members[0];
    refused(member, "shop", "get --prefix shop")?;
    expect_line(member, "read on prefix 'shop'", &[DENIED, "KV/Range", "only by a slash"]).await?;
    refused(member, "shop", "watch a c")?;
    expect_line(member, "read on range ['a', 'c')", &["\"shop\"", "Watch/Watch"]).await?;
    refused(member, "idle", "compaction 1")?;
    expect_line(member, "the role root", &["idle", "KV/Compact"]).await?;
    let txn = r"printf '\nput shop/a hunter2\nput motd hunter2\n\n\n'";
    printed::at(member, &format!("! {txn} | kvctl --command-timeout=60s --user=shop:pw txn"))?;
    expect_line(member, "write on key 'motd'", &["KV/Txn"]).await?;

    let shop = Session::of(member, "shop").await?;
    let lock = shop.with(LockRequest { name: "job".into(), lease: 0 });
    assert_eq!(refusal(LockClient::new(shop.channel.clone()).lock(lock).await), DENIED);
    expect_line(member, "readwrite on prefix 'job/'", &["Lock/Lock"]).await?;

    let billing = Session::of(member, "billing").await?;
    let grant = billing.with(LeaseGrantRequest { ttl: 600, id: 0xab });
    billing.lease().lease_grant(grant).await?;
    let put =
        |key: &'static str| PutRequest { key: key.into(), lease: 0xab, ..PutRequest::default() };
    billing.kv().put(billing.with(put("billing/a"))).await?;
    assert_eq!(refusal(shop.kv().put(shop.with(put("shop/a"))).await), DENIED);
    expect_line(member, "key 'billing/a', which is attached to lease ab", &["KV/Put"]).await?;

    let error = refused(member, "shop", "lease revoke ab")?;
    ensure!(error.contains("attached to a lease"), "{error}");
    refused(member, "shop", "lease list")?;
    expect_line(member, "LeaseLeases", &["read on the keys of all leases"]).await?;
    let long = "x".repeat(256);
    refused(member, "shop", &format!("get --prefix {long}yz"))?;
    expect_line(member, &format!("read on prefix '{long}' (truncated)"), &[]).await?;

    let stranger = Session { token: Some("hunter2hunter2ab.1".into()), ..shop };
    refusal(stranger.put("shop/b", "hunter2").await);
    expect_line(member, "invalid auth token", &["key 'shop/b'"]).await?;
    ensure!(!member.log().contains("hunter2"), "{}", member.log());
    Ok(())
}

#[tokio::test]
async fn kvctl_compares_the_clusters_of_its_endpoints_without_a_logged_refusal() -> Result<()> {
    let cluster = start().await?;
    let member = &cluster.members[0];
    let other = Cluster::start(1, &["--initial-cluster-token=other"]).await?;
    let endpoints = format!("{},{}", member.client_url(), other.members[0].client_url());
    // kvctl skips an endpoint that answers late, as one may on a busy machine.
    wait::until("kvctl refuses endpoints of two clusters", DEADLINE, || async {
        let output = Kvctl::at(&endpoints).output("--user=root:pw get a")?;
        ensure!(String::from_utf8(output.stderr)?.contains("belong to different clusters"));
        Ok(())
    })
    .await?;
    refused(member, "shop", "get later")?;
    expect_line(member, "key 'later'", &[]).await?;
    ensure!(!member.log().contains("Maintenance/Status"), "{}", member.log());
    Ok(())
}

#[tokio::test]
async fn a_noisy_user_neither_fills_the_log_nor_hides_another() -> Result<()> {
    let cluster = start().await?;
    let member = &cluster.members[0];
    let shop = Session::of(member, "shop").await?;
    let billing = Session::of(member, "billing").await?;
    refusal(shop.get("health").await);
    for _ in 0..50 {
        refusal(shop.get("again").await);
    }
    for number in 0..200 {
        refusal(shop.get(&format!("flood/{number}")).await);
    }
    refusal(billing.get("quiet").await);
    expect_line(member, "key 'quiet'", &["billing"]).await?;
    let log = member.log();
    // The limits start over after a minute, which a slow machine may need.
    ensure!((1..=2).contains(&log.matches("\\\"again").count()), "{log}");
    ensure!((20..=60).contains(&log.matches("flood/").count()), "{log}");
    ensure!(!log.contains("\\\"health"), "{log}");
    Ok(())
}

#[tokio::test]
async fn refused_logins_have_a_budget_per_address() -> Result<()> {
    let cluster = start().await?;
    let member = &cluster.members[0];
    for number in 0..100 {
        let login = STANDARD.encode(format!("guess{number}:pw"));
        let header = format!("Authorization: Basic {login}\r\n");
        http::request_with(&member.client_address(), "GET", "/v2/keys/a", &header, "")?;
    }
    refusal(Session::anonymous(member).await?.authenticate("shop", "wrong").await);
    let line = member.wait_log_line("invalid authentication was requested", DEADLINE).await?;
    ensure!(line.contains("shop") && line.contains("127.0.0.1:"), "{line}");
    let log = member.log();
    // The budget renews after a minute, which a slow machine may need.
    ensure!((30..=60).contains(&log.matches("refused a v2 request").count()), "{log}");
    Ok(())
}
