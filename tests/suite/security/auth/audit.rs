//! The audit log: it has the user and the kind of each request, but never its content.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::authpb::permission::Type;
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::Cluster;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::{http, printed, wait};
use prost::Message;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::rpcs;
use super::session::{CHEAP, Session, refusal};

const DEADLINE: Duration = Duration::from_secs(20);
const AUDITED: [&str; 4] = [CHEAP[0], CHEAP[1], "--audit-log-level", "metadata"];
/// The header with `root:pw`.
const AS_ROOT: &str = "Authorization: Basic cm9vdDpwdw==\r\n";

/// Waits for the line for which `found` returns true.
async fn line(path: &Path, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    wait::until(what, DEADLINE, || async {
        let text = fs::read_to_string(path)?;
        let lines: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let line = lines.into_iter().find(|line| is_wanted(line));
        line.with_context(|| format!("{what} is not in the audit log"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_written_down_without_what_is_secret() -> Result<()> {
    let cluster = Cluster::start(1, &AUDITED).await?;
    let member = &cluster.members[0];
    let path = member.data_dir().join("audit.log");
    let root = Session::enable(member).await?;
    root.add_role("staff").await?;
    root.permit("staff", Type::Readwrite, "k", "").await?;
    root.add_user("alice", "staff").await?;
    let alice = Session::of(member, "alice").await?;
    alice.put("k", "hidden-value").await?;
    refusal(alice.put("not-mine", "hidden-value").await);
    let range = r#"{"key":"aw=="}"#;
    http::post(&member.client_address(), "/v3/kv/range", range)?;

    let put =
        line(&path, "the put", |line| line["rpc"] == "etcdserverpb.KV/Put" && line["code"] == "Ok")
            .await?;
    assert_eq!(put["user"], "alice");
    assert_eq!(put["ops"], json!([{"op": "put", "key": "k"}]));
    ensure!(put["ts"].as_str().is_some_and(|ts| ts.ends_with('Z')), "{put}");
    ensure!(put["ms"].is_number(), "{put}");
    let denied = line(&path, "the refusal", |line| line["code"] == "PermissionDenied").await?;
    assert_eq!(denied["ops"][0]["key"], "not-mine");
    let nobody = line(&path, "the gateway", |line| line["gateway"] == json!(true)).await?;
    ensure!(nobody["user"].is_null(), "{nobody}");
    assert_eq!(nobody["code"], "InvalidArgument");
    let grant =
        line(&path, "the grant", |line| line["rpc"] == "etcdserverpb.Auth/RoleGrantPermission")
            .await?;
    assert_eq!((&grant["names"], &grant["user"]), (&json!(["staff"]), &json!("root")));

    let text = fs::read_to_string(&path)?;
    for secret in [
        "hidden-value",
        "\"pw\"",
        root.token.as_deref().unwrap_or("-"),
        alice.token.as_deref().unwrap_or("-"),
    ] {
        ensure!(!text.contains(secret), "a secret in the audit log");
        ensure!(!member.log().contains(secret), "a secret in the log");
    }

    // The log is rotated by renaming it: later lines go to a new file.
    fs::rename(&path, path.with_extension("old"))?;
    wait::until("a new file", DEADLINE, || async {
        alice.put("k", "hidden-value").await?;
        ensure!(path.exists(), "no new file yet");
        Ok(())
    })
    .await?;
    line(&path, "a put after the rotation", |line| line["rpc"] == "etcdserverpb.KV/Put").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_folders_is_logged_as_one_call_with_its_range() -> Result<()> {
    let cluster = Cluster::start(1, &AUDITED).await?;
    let member = &cluster.members[0];
    let log = member.data_dir().join("audit.log");
    let root = Session::enable(member).await?;
    for (path, rpc) in [
        ("/v1/folders?prefix=a/", "kvdpb.Operations/CountFolders"),
        ("/v1/kv/a/?prefix&separator=/", "kvdpb.Operations/ListLevel"),
    ] {
        let reply = http::request_with(&member.client_address(), "GET", path, AS_ROOT, "")?;
        ensure!(reply.status == 200, "{reply:?}");
        let logged = line(&log, rpc, |line| line["rpc"] == rpc).await?;
        assert_eq!(logged["user"], "root");
        let range = json!({"op": "range", "key": "a/", "range_end": "a0"});
        assert_eq!(logged["ops"], json!([range]));
    }
    let text = fs::read_to_string(&log)?;
    let lines = text.lines().flat_map(serde_json::from_str::<Value>);
    let calls = lines.filter(|line| line["gateway"] == true);
    let calls = Vec::from_iter(calls.map(|line| line["rpc"].clone()));
    ensure!(calls.len() == 3, "not one login and two lists: {calls:?}");

    // This ends the token that the member has cached for the password.
    root.put("a/b", "").await?;
    printed::at(member, "echo pw | kvctl --user=root:pw user passwd root --interactive=false")?;
    let reply = http::request_with(&member.client_address(), "GET", "/v1/folders", AS_ROOT, "")?;
    ensure!(reply.json()?["folders"][0]["keys"] == 1, "{reply:?}");
    Ok(())
}

/// Returns the paths on the client port that the manual lists.
fn paths() -> Vec<String> {
    let manual = include_str!("../../../../docs/compatibility.md");
    let rows = manual.lines().filter(|row| {
        row.starts_with("| client") || (row.starts_with("| `") && row.contains("| `/v3/"))
    });
    let cells = rows.filter_map(|row| row.split('|').nth(2));
    let paths = cells.flat_map(|cell| cell.split('`'));
    let paths = paths.filter(|path| path.starts_with('/') && !path.contains('*'));
    paths.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_and_route_has_a_line_with_the_code_that_the_client_got() -> Result<()> {
    let cluster = Cluster::start(1, &AUDITED).await?;
    let member = &cluster.members[0];
    let log = member.data_dir().join("audit.log");
    let root = Session::enable(member).await?;
    root.add_role("staff").await?;
    root.add_user("alice", "staff").await?;
    rpcs::restore(&root).await?;
    let alice = Session::of(member, "alice").await?;

    let all = [kvd_api::ETCD_PROTO_DESCRIPTORS, kvd_api::HEALTH_AND_KVD_DESCRIPTORS].concat();
    for rpc in rpcs::rpcs(&all)? {
        let code = match rpcs::call(&alice, &rpc, rpcs::request(&rpc)).await {
            Ok(answer) if rpc.ends_with("Watch/Watch") => {
                let reason = WatchResponse::decode(answer)?.cancel_reason;
                ensure!(reason.contains("PermissionDenied"), "{reason}");
                Code::PermissionDenied
            }
            answer => answer.as_ref().map_or_else(Status::code, |_| Code::Ok),
        };
        let is_open = rpc.starts_with("grpc.health") || rpc.ends_with("/Authenticate");
        let code = format!("{code:?}");
        let is_hers = |line: &Value| line["rpc"] == rpc && (is_open || line["user"] == "alice");
        let what = format!("{rpc} with {code}");
        line(&log, &what, |line| is_hers(line) && line["code"] == code).await?;
        let other = |line: &Value| is_hers(line) && line["code"] != code;
        let text = fs::read_to_string(&log)?;
        let mut lines = text.lines().flat_map(serde_json::from_str::<Value>);
        ensure!(is_open || !lines.any(|line| other(&line)), "{what}: {text}");
    }

    let token = format!("Authorization: {}\r\n", alice.token.context("a token")?);
    ensure!(paths().len() > 60, "{:?}", paths());
    for path in paths() {
        // The gateway refuses this body before there is a call.
        let method = if path.starts_with("/v3/") { "POST" } else { "GET" };
        let reply = http::request_with(&member.client_address(), method, &path, &token, "[")?;
        let route = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let logged = line(&log, &route, |line| line["rpc"] == route).await?;
        assert_eq!(logged["status"], reply.status, "{logged}");
        if path.starts_with("/v1/") || path.starts_with("/v3/") {
            assert_eq!(logged["user"], "alice", "{logged}");
        }
    }

    for (login, user, code) in
        [(AS_ROOT, json!("root"), "Ok"), ("", Value::Null, "Unauthenticated")]
    {
        let path = "/v2/keys/a%20b?value=hidden-value";
        let reply = http::request_with(&member.client_address(), "PUT", path, login, "")?;
        let is_put = |line: &Value| line["rpc"] == "PUT /v2/keys/a%20b" && line["code"] == code;
        let put = line(&log, "a put by v2", is_put).await?;
        assert_eq!((&put["user"], &put["status"]), (&user, &json!(reply.status)));
        assert_eq!(put["ops"], json!([{"op": "put", "key": "/a b"}]));
    }
    ensure!(!fs::read_to_string(&log)?.contains("hidden-value"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_logins_with_long_names_write_little() -> Result<()> {
    let cluster = Cluster::start(1, &AUDITED).await?;
    let member = &cluster.members[0];
    let root = Session::enable(member).await?;
    let name = "ä".repeat(20_000);
    let started = std::time::Instant::now();
    for _ in 0..200 {
        ensure!(root.authenticate(&name, "wrong").await.is_err());
    }
    let seconds = started.elapsed().as_secs() + 1;
    root.put(&name, "v").await?;
    let path = member.data_dir().join("audit.log");
    let put = line(&path, "the put", |line| line["ops"][0]["op"] == "put").await?;
    assert_eq!(put["ops"][0]["key"], "ä".repeat(512));
    assert_eq!(put["truncated"], true);
    ensure!(fs::metadata(&path)?.len() < 200_000);
    let log = member.log();
    let warnings = log.matches("invalid authentication").count() as u64;
    ensure!((1..=10 * seconds).contains(&warnings), "{warnings} in {seconds} s");
    ensure!(log.lines().all(|line| line.len() < 10_000));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn the_audit_log_leaves_the_reserve_alone_and_counts_its_lost_lines() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &AUDITED)?;
    let data = cluster.members[0].data_dir();
    let _disk = Tmpfs::mount(&data, 400)?;
    let wal = cluster.folder().join("m0/wal/log").display().to_string();
    cluster.members[0].add_arguments(&["--wal-dir", &wal]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    // The reserve is 100 MiB, and the audit log wants 150.
    let others = fs::File::create(data.join("others"))?;
    let file_system = rustix::fs::statvfs(&data)?;
    let bytes = file_system.f_bavail * file_system.f_frsize - (140 << 20);
    rustix::fs::fallocate(&others, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    let client = Session::anonymous(member).await?;
    client.put("not-logged", "v").await?;
    member.wait_log("its disk was nearly full", DEADLINE).await?;
    others.set_len(0)?;
    client.put("logged", "v").await?;
    let path = data.join("audit.log");
    line(&path, "the count", |line| line["lost_lines"].is_number()).await?;
    line(&path, "the put", |line| line["ops"][0]["key"] == "logged").await?;
    Ok(())
}
