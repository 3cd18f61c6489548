//! Runs the binary: output streams and exit codes.

use std::os::unix::fs::MetadataExt;
use std::process::{Command, Output};

fn kvd(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvd"));
    command.env_clear().args(arguments).output().expect("run kvd")
}

#[test]
fn version_begins_with_etcds_lines() {
    let output = kvd(&["--version"]);
    assert_eq!(output.status.code(), Some(0));
    let text = String::from_utf8(output.stdout).expect("text");
    assert_eq!(text.lines().next(), Some("etcd Version: 3.7.4"));
    assert!(text.contains("\nkvd Version: 0.12.0\n"), "{text}");
}

#[test]
fn help_goes_to_standard_output() {
    let output = kvd(&["-h"]);
    assert_eq!(output.status.code(), Some(0));
    assert!(output.stderr.is_empty());
    let text = String::from_utf8(output.stdout).expect("text");
    assert!(text.contains("--initial-cluster-token"));
    assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80));
}

#[test]
fn an_unknown_flag_prints_the_usage_and_exits_2() {
    let output = kvd(&["--nope"]);
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8(output.stderr).expect("text");
    assert!(text.starts_with("flag provided but not defined: -nope\nUsage:\n"), "{text}");
}

#[test]
fn a_mistyped_flag_gets_a_suggestion() {
    for (line, correct) in [
        ("--data_dir=x", "--data-dir?"),
        ("--BackupTo=x", "--backup-to?"),
        ("--listen-client-url=x", "--listen-client-urls?"),
        ("--quota=1", "--quota-backend-bytes"),
        ("--auto-compaction=1h", "or --auto-compaction-retention?"),
        ("--client-urls=x", "mean --listen-client-urls or"),
        ("--config kvd.yaml", "write --config-file"),
    ] {
        let output = kvd(&Vec::from_iter(line.split(' ')));
        assert!(!output.status.success(), "{line}");
        let text = String::from_utf8(output.stderr).expect("text");
        assert!(text.contains(correct), "{text}");
    }
}

/// Cargo gives this test the same build variables as `cargo run`.
#[test]
fn build_variables_cause_no_warning() {
    let variables = Vec::from_iter(
        std::env::vars()
            .filter(|(name, _)| name.ends_with("_RUSTC_VERSION") || name.ends_with("_GIT_SHA")),
    );
    assert!(!variables.is_empty(), "run this test with cargo");
    let output = Command::new(env!("CARGO_BIN_EXE_kvd"))
        .env_clear()
        .envs(variables)
        .arg("--heartbeat-interval=0")
        .output()
        .expect("run kvd");
    let text = String::from_utf8(output.stderr).expect("text");
    assert!(text.contains("failed to verify flags") && !text.contains("unrecognized"), "{text}");
}

#[test]
fn a_refused_setting_is_a_log_line_and_exits_1() {
    let output = kvd(&["--experimental-local-address=127.0.0.1"]);
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8(output.stderr).expect("text");
    let last = text.lines().last().expect("a line");
    let line: serde_json::Value = serde_json::from_str(last).expect("json");
    assert_eq!(line["level"], "fatal");
    assert_eq!(line["msg"], "failed to verify flags");
    assert!(
        line["error"]
            .as_str()
            .expect("error")
            .starts_with("--experimental-local-address: choosing"),
        "{line}"
    );
    assert!(line["caller"].as_str().expect("caller").starts_with("kvd/main.rs:"), "{line}");
    assert_eq!(line["ts"].as_str().map(str::len), Some("2026-01-02T03:04:05.678901Z".len()));
}

#[test]
fn a_taken_port_is_named_with_advice() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let url = format!("http://{}", taken.local_addr().expect("address"));
    let folder = tempfile::tempdir().expect("tempdir");
    let data = folder.path().join("d");
    let output = kvd(&[
        "--data-dir",
        data.to_str().expect("path"),
        "--listen-peer-urls",
        &url,
        "--initial-advertise-peer-urls",
        &url,
    ]);
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8(output.stderr).expect("text");
    let last = text.lines().last().expect("a line");
    let line: serde_json::Value = serde_json::from_str(last).expect("json");
    assert_eq!(line["level"], "fatal", "{line}");
    let error = line["error"].as_str().expect("error");
    assert!(error.contains(&url) && error.contains("--listen-peer-urls"), "{error}");
    assert!(error.contains("another process listens there"), "{error}");
}

/// Runs kvd with a file in place of the journal as its standard error. Returns that file's text, and
/// standard output.
fn with_journal(arguments: &[&str]) -> (String, String) {
    let journal = tempfile::NamedTempFile::new().expect("a file");
    let stat = journal.as_file().metadata().expect("metadata");
    let output = Command::new(env!("CARGO_BIN_EXE_kvd"))
        .env_clear()
        .env("JOURNAL_STREAM", format!("{}:{}", stat.dev(), stat.ino()))
        .env("KVD_CAUSES_A_WARNING", "1")
        .args(arguments)
        .stderr(journal.reopen().expect("reopen"))
        .output()
        .expect("run kvd");
    (
        std::fs::read_to_string(journal.path()).expect("the journal"),
        String::from_utf8(output.stdout).expect("text"),
    )
}

#[test]
fn only_the_journal_gets_priorities() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let url = format!("http://{}", taken.local_addr().expect("address"));
    let (journal, stdout) = with_journal(&[
        &format!("--listen-peer-urls={url}"),
        "--log-outputs=systemd/journal,stdout",
    ]);
    let expected = stdout
        .replace(r#"{"level":"info""#, r#"<6>{"level":"info""#)
        .replace(r#"{"level":"warn""#, r#"<4>{"level":"warn""#)
        .replace(r#"{"level":"fatal""#, r#"<2>{"level":"fatal""#);
    assert_eq!(journal, expected);
    assert!(journal.contains("<4>") && journal.contains("<2>"), "{journal}");
}

#[test]
fn the_journal_gets_the_reason_for_a_refused_start_as_critical() {
    for (argument, reason) in [
        ("--nope", "not defined"),
        ("--election-timeout=1", "failed to verify flags"),
        ("--log-outputs=/dev/null/kvd.log", "cannot write logs"),
    ] {
        let (journal, _) = with_journal(&[argument]);
        let mut critical = journal.lines().filter(|line| line.starts_with("<2>"));
        assert!(critical.any(|line| line.contains(reason)), "{journal}");
    }
}

#[test]
fn logs_go_to_a_file() {
    let folder = tempfile::tempdir().expect("tempdir");
    let file = folder.path().join("kvd.log");
    let config = folder.path().join("kvd.yml");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let url = format!("http://{}", taken.local_addr().expect("address"));
    let text = format!(
        "listen-peer-urls: {url}\nlog-outputs: [{}]\nlog-format: console\n",
        file.display()
    );
    std::fs::write(&config, text).expect("write");
    let output = kvd(&["--config-file", config.to_str().expect("path")]);
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stderr.is_empty(), "{:?}", String::from_utf8_lossy(&output.stderr));
    let text = std::fs::read_to_string(&file).expect("log");
    assert!(text.contains("\tinfo\t"), "{text}");
    assert!(text.lines().last().expect("a line").contains("\tfatal\t"), "{text}");
}
