//! The same requests to `/v1/kv` directly, through nginx and through Traefik.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::ports::Port;
use kvd_tests::printed;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use serde_json::{Value, json};

use super::curl::{Curl, escape};
use super::{event_names, fields, proxy};

/// In the order of a list.
const AWKWARD_KEYS: [&str; 12] = [
    "/k/",
    "/k/%2F",
    "/k/.",
    "/k/../x",
    "/k//a",
    "/k/100%",
    "/k/Zürich",
    "/k/a",
    "/k/a b",
    "/k/a+b",
    "/k/a/",
    "/k/a?b&c;d#e",
];

#[tokio::test]
#[ignore = "needs curl"]
async fn requests_work_without_a_proxy() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    play(&cluster, &Curl::new(&cluster)).await
}

#[tokio::test]
#[ignore = "needs curl, nginx"]
async fn requests_work_through_nginx() -> Result<()> {
    play_through(proxy::nginx).await
}

#[tokio::test]
#[ignore = "needs curl, traefik"]
async fn requests_work_through_traefik() -> Result<()> {
    play_through(proxy::traefik).await
}

async fn play_through(start: fn(&Cluster, &str) -> Result<Process>) -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let port = Port::reserve()?;
    let address = format!("127.0.0.1:{}", port.number());
    let proxy = start(&cluster, &address)?;
    let mut curl = Curl::new(&cluster);
    curl.url = format!("http://{address}");
    wait::until("the proxy", DEADLINE, || async { curl.put("long", [b'x'; 5000]) })
        .await
        .with_context(|| proxy.log())?;
    curl.get(200, "/long")?.header("content-encoding")?;
    play(&cluster, &curl).await
}

async fn play(cluster: &Cluster, curl: &Curl) -> Result<()> {
    keys_arrive_unchanged(cluster, curl)?;
    conditions_accept_weak_tags_and_lists(curl)?;
    a_separator_lists_one_level(curl)?;
    a_wait_ends_at_a_change_or_its_timeout(cluster, curl)?;
    a_wait_confirms_only_the_current_tag(curl)?;
    the_loop_of_the_manual_prints_each_change(cluster, curl).await?;
    a_watch_begins_with_the_current_keys(cluster, curl).await
}

/// Follows the links of a list, and returns one field of each item.
fn list(curl: &Curl, first: &str, field: &str) -> Result<Value> {
    let mut values = Vec::new();
    let mut next = Some(first.to_owned());
    while let Some(rest) = next {
        assert_eq!(rest.split('?').next(), first.split('?').next());
        let page = curl.get(200, &rest)?.json()?;
        let items = page["kvs"].as_array().context("items")?;
        values.extend(items.iter().map(|item| item[field].clone()));
        next = page["next"].as_str().map(|link| link.replacen("/v1/kv", "", 1));
    }
    Ok(values.into())
}

fn keys_arrive_unchanged(cluster: &Cluster, curl: &Curl) -> Result<()> {
    for key in AWKWARD_KEYS {
        curl.put(key, key)?;
        assert_eq!(curl.get(200, &format!("?key={}", escape(key)))?.body, key.as_bytes());
    }
    let stored = printed::at(&cluster.members[0], "kvctl get /k --prefix --keys-only")?;
    assert_eq!(stored, AWKWARD_KEYS.join("\n\n") + "\n\n");
    assert_eq!(curl.get(200, "/?key=/k/a+b")?.body, b"/k/a b");
    assert_eq!(list(curl, "?key=/k/&prefix&limit=1", "value")?, json!(AWKWARD_KEYS));
    curl.send(200, "PUT /k/a+b%20%C3%BC.c/?ttl=1h", b"1")?;
    assert_eq!(curl.send(200, "DELETE ?key=/k//&prefix", b"")?.json()?["deleted"], 1);
    assert_eq!(curl.send(200, "DELETE ?key=/k/&prefix", b"")?.json()?["deleted"], 11);
    assert_eq!(list(curl, "/k/?prefix", "key")?, json!(["k/a+b ü.c/"]));
    curl.send(415, "PUT /zipped|Content-Encoding: gzip", b"1")?;
    curl.get(404, "/zipped")?;
    curl.send(200, "PUT /zipped|Content-Encoding: identity", b"1")?;
    Ok(())
}

fn conditions_accept_weak_tags_and_lists(curl: &Curl) -> Result<()> {
    for (status, method, condition) in [
        (304, "GET", "If-None-Match: TAG"),
        (304, "GET", r#"If-None-Match: "1", W/"REV""#),
        (412, "GET", r#"If-Match: "1", W/"2""#),
        (200, "PUT", "If-Match: TAG"),
        (200, "PUT", r#"If-Match: "REV-gzip""#),
        (200, "PUT", r#"If-Match: "1", "other", W/"REV""#),
        (412, "PUT", r#"If-Match: "1", W/"2""#),
        (412, "PUT", r#"If-Match: "1", TAG|If-None-Match: TAG"#),
        (412, "PUT", r#"If-Match: "1", TAG|If-None-Match: *"#),
        (412, "PUT", r#"If-None-Match: "1", TAG"#),
        (200, "PUT", r#"If-None-Match: "1", "2""#),
        (200, "DELETE", r#"If-Match: "1",TAG"#),
        (412, "GET", r#"If-Match: "other""#),
        (412, "DELETE", r#"If-Match: W/"other", "*""#),
        (412, "PUT", r#"If-Match: "0REV", "+REV", "1,REV,2""#),
        (200, "PUT", r#"If-None-Match: "other""#),
        (304, "GET", r#"If-None-Match: "a*,b", TAG"#),
    ] {
        let revision = curl.put("/tagged", [b'x'; 5000])?;
        let before = curl.get(200, "?key=/tagged")?;
        let condition =
            condition.replace("TAG", before.header("etag")?).replace("REV", &revision.to_string());
        curl.send(status, &format!("{method} ?key=/tagged|{condition}"), b"")?;
        let is_changed = list(curl, "?key=/tagged&prefix", "mod_revision")? != json!([revision]);
        assert_eq!(is_changed, status == 200, "{method} {condition}");
    }
    Ok(())
}

fn a_separator_lists_one_level(curl: &Curl) -> Result<()> {
    let mut revision = 0;
    for key in ["t/", "t//x", "t/a", "t/a/", "t/a/b/c", "t/a0", "t/b::c", "t/gone/x"] {
        revision = curl.put(key, "1")?;
    }
    curl.send(200, "DELETE /t/gone/x", b"")?;
    let level = json!(["t/", "t//", "t/a", "t/a/", "t/a0", "t/b::c"]);
    for limit in [0, 1, 4] {
        assert_eq!(list(curl, &format!("/t/?prefix&separator=/&limit={limit}"), "key")?, level);
    }
    assert_eq!(list(curl, "?key=t/a&prefix&separator=/", "folder")?, json!([null, true, null]));
    assert_eq!(list(curl, "/t/b?prefix&separator=::", "key")?, json!(["t/b::"]));
    let refusal = curl.get(400, "/t/?separator=/")?.json()?;
    assert_eq!(refusal["error"], "separator requires a prefix: add &prefix");
    let past = format!("/t/g?prefix&separator=/&revision={revision}");
    assert_eq!(list(curl, &past, "key")?, json!(["t/gone/"]));
    Ok(())
}

fn a_wait_ends_at_a_change_or_its_timeout(cluster: &Cluster, curl: &Curl) -> Result<()> {
    let first = curl.put("/w/a", "1")?;
    let other = curl.put("other", "1")?;
    let start = Instant::now();
    let quiet = curl.get(304, &format!("?key=/w/&prefix&wait=300ms&after={first}"))?;
    ensure!(start.elapsed() >= Duration::from_millis(300));
    assert_eq!(quiet.header("kvd-revision")?, other.to_string());
    curl.get(304, "?key=/w/b&wait=0")?;
    let created = curl.put("/w/b", "2")?;
    assert_eq!(curl.get(200, &format!("?key=/w/b&wait=1h&after={other}"))?.body, b"2");
    curl.send(200, "DELETE ?key=/w/b", b"")?;
    let deleted = curl.get(404, &format!("?key=/w/b&wait=0&after={created}"))?;
    assert_eq!(deleted.header("kvd-revision")?, (created + 1).to_string());
    printed::at(&cluster.members[0], "kvctl compaction now")?;
    curl.get(304, &format!("?key=/w/a&wait=0&after={first}"))?;
    curl.get(200, &format!("?key=/w/&prefix&wait=1h&after={first}"))?;
    curl.get(200, "?key=/w/&prefix&wait=1h&after=999999")?;
    Ok(())
}

fn a_wait_confirms_only_the_current_tag(curl: &Curl) -> Result<()> {
    let old = curl.put("polled", "blue")?;
    let new = curl.put("polled", "green")?;
    let poll = |status, rest: &str| curl.get(status, &format!("/polled?wait={rest}"));
    for rest in [
        format!("1h|If-None-Match: \"{old}\""),
        format!("1h&after={new}|If-None-Match: \"{old}\""),
        "1h|If-None-Match: \"other\"".to_owned(),
    ] {
        assert_eq!(poll(200, &rest)?.body, b"green");
    }
    poll(412, &format!("1h|If-Match: \"{old}\""))?;
    let current = format!("|If-None-Match: \"{new}\"");
    let start = Instant::now();
    let unchanged = poll(304, &format!("200ms{current}"))?;
    ensure!(start.elapsed() >= Duration::from_millis(200));
    ensure!(unchanged.header("etag")?.ends_with(&format!("\"{new}\"")));
    curl.send(200, "DELETE /polled", b"")?;
    poll(404, &format!("1h{current}"))?;
    Ok(())
}

async fn the_loop_of_the_manual_prints_each_change(cluster: &Cluster, curl: &Curl) -> Result<()> {
    let mut blocks = include_str!("../../../../docs/http-api.md").split("```");
    let block = blocks.find(|block| block.contains("while true"));
    let mut shell = printed::shell(block.context("the loop")?.trim_start_matches("sh"))?;
    shell.env("URL", &curl.url).env("no_proxy", "*");
    let mut script = Process::start(shell, cluster.folder(), "loop")?;
    script.wait_log("\"kvs\":[]", DEADLINE).await?;
    for value in ["blue", "green"] {
        curl.put("other", value)?;
        curl.put("/app/color", value)?;
        script.wait_log(value, DEADLINE).await?;
    }
    assert_eq!(script.log().lines().count(), 3);
    Ok(())
}

async fn a_watch_begins_with_the_current_keys(cluster: &Cluster, curl: &Curl) -> Result<()> {
    const WATCH: &str = "?key=/s//&prefix&watch&initial|Accept: text/event-stream";
    let listed = curl.put("/s//a", "Zürich\u{2028}")?;
    let mut stream = curl.open(WATCH)?;
    stream.wait_log("event: synced", DEADLINE).await?;
    let changed = curl.put("/s//b", "2")?;
    stream.wait_log(&format!("id: {changed}\n"), DEADLINE).await?;
    let text = stream.log();
    assert_eq!(fields(&text, "event: "), ["reset", "put", "synced", "put"]);
    assert_eq!(fields(&text, "id: ").join(" "), format!("reset {listed} {changed}"));
    ensure!(text.contains(r#""value":"Zürich\u2028""#), "{text}");

    let last = curl.put("/s//c", "3")?;
    printed::at(&cluster.members[0], "kvctl compaction now")?;
    let all_keys = "reset put put put synced";
    for (id, events) in [
        (changed.to_string(), "put"),
        (listed.to_string(), all_keys),
        ("reset".into(), all_keys),
        ("999999".into(), all_keys),
    ] {
        let mut stream = curl.open(&format!("{WATCH}|Last-Event-ID: {id}"))?;
        stream.wait_log(&format!("id: {last}\n"), DEADLINE).await?;
        assert_eq!(event_names(&stream.log()), events, "{id}");
    }
    Ok(())
}
