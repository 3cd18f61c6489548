//! Text from outside: special characters in output and logs, etcdctl's JSON, and edited profiles.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::binary;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::require;
use kvd_tests::wait;
use serde_json::{Value, json};

const SPECIAL: [char; 6] = ['\u{202e}', '\u{9b}', '\u{2028}', '\u{200b}', '\u{7f}', '\u{e0041}'];

#[tokio::test]
async fn own_commands_escape_special_characters() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    for character in SPECIAL {
        for value in ["a", "b\nc"] {
            let key = format!("k{character}/x");
            let value = format!("{value}{character}");
            Kvctl::of(member).code_and_text(&["put", &key, &value])?;
        }
    }
    let history = "history k\u{202e}/x --diff";
    for line in
        ["export", "tree", "find k", "diff --from=1", "diff --from=2", history, "revert --to=2"]
    {
        for format in ["simple", "json"] {
            let arguments: Vec<&str> = line.split(' ').chain(["-w", format]).collect();
            let (_, text) = Kvctl::of(member).code_and_text(&arguments)?;
            ensure!(text.contains(r"\u202e") && !text.contains(SPECIAL), "{line}: {text:?}");
        }
    }
    let exported = String::from_utf8(member.kvctl(&["export"])?.stdout)?;
    let (_, text) = Kvctl::of(member).input(&exported).code_and_text(&["import"])?;
    assert_eq!(text, "0 written, 0 replaced, 6 already there\n");
    let (_, text) = Kvctl::of(member).code_and_text(&["get", "k\u{202e}/x"])?;
    assert_eq!(text, "k\u{202e}/x\nb\nc\u{202e}\n", "as etcdctl prints it");
    Ok(())
}

#[tokio::test]
async fn logs_escape_special_characters() -> Result<()> {
    let name = format!("m{}", String::from_iter(SPECIAL));
    for format in ["--log-format=json", "--log-format=console"] {
        let token = format!("--initial-cluster-token={name}");
        let cluster = Cluster::start(1, &[format, "--audit-log-level=metadata", &token]).await?;
        let member = &cluster.members[0];
        Kvctl::of(member).code_and_text(&["put", &name, "1"])?;
        wait::until("escaped lines", Duration::from_secs(30), || async {
            for log in [member.log(), fs::read_to_string(member.data_dir().join("audit.log"))?] {
                require!(!log.contains(SPECIAL), "{log:?}");
                ensure!(log.contains("202e"), "{log:?}");
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn without_undo(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with("To take it back: ")).collect()
}

#[tokio::test]
async fn import_reads_the_json_of_etcdctl() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let pairs = r#"{"key":"app/a","value":"1"} {"key":"empty","value":""} {"key":"test","value":{"base64":"/w=="}}"#;
    Kvctl::of(member).input(pairs).code_and_text(&["import"])?;
    let exported = member.kvctl(&["export"])?.stdout;
    let (_, printed) = Kvctl::of(member).code_and_text(&["get", "", "--prefix", "-w", "json"])?;
    let document: Value = serde_json::from_str(&printed)?;
    let kvs = document["kvs"].as_array().into_iter().flatten();
    let bare = kvs.clone().map(|kv| json!({ "key": kv["key"], "value": kv["value"] }).to_string());
    for (input, encoding) in [
        (printed.clone(), None),
        (format!("\u{feff}{document:#}").replace('\n', "\r\n"), None),
        (format!("{:#}", document["kvs"]), None),
        (kvs.clone().map(|kv| format!("{kv}\n")).collect(), None),
        (kvs.map(|kv| json!({ "header": {}, "kvs": [kv] }).to_string()).collect(), None),
        (bare.collect(), Some("--encoding=base64")),
    ] {
        Kvctl::of(member).code_and_text(&["del", "", "--prefix"])?;
        let arguments: Vec<&str> = ["import"].into_iter().chain(encoding).collect();
        let (_, text) = Kvctl::of(member).input(&input).code_and_text(&arguments)?;
        assert_eq!(without_undo(&text), "3 written, 0 replaced, 0 already there\n", "{input}");
        assert_eq!(member.kvctl(&["export"])?.stdout, exported, "{input}");
    }
    Ok(())
}

#[tokio::test]
async fn import_decodes_the_values_of_a_consul_export() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let export = json!([
        { "key": "Zm9v", "flags": 0, "value": "YmFy" },
        { "key": "app/", "flags": 0, "value": "" },
        { "key": "app/binary", "flags": u64::MAX, "value": "/wA=" },
        { "key": "app/null", "flags": 0, "value": null },
    ]);
    let (_, text) = Kvctl::of(member).input(&format!("{export:#}")).code_and_text(&["import"])?;
    assert_eq!(
        without_undo(&text),
        "1 key had Consul flags, which kvd does not store: app/binary\n\
         4 written, 0 replaced, 0 already there\n"
    );
    assert_eq!(
        member.kvctl(&["get", "", "--prefix"])?.stdout,
        b"Zm9v\nbar\napp/\n\napp/binary\n\xff\0\napp/null\n\n"
    );
    let (code, text) = Kvctl::of(member)
        .input(r#"[{"key":"Zm9v","flags":0}]"#)
        .code_and_text(&["import", "--overwrite"])?;
    ensure!(code == Some(3) && text.contains("have no value"), "{text}");
    let decoded = r#"{"key":"b","flags":0,"value":"plain text"}"#;
    let (code, text) = Kvctl::of(member).input(decoded).code_and_text(&["import"])?;
    ensure!(code == Some(3) && text.contains("--encoding=text"), "{text}");
    assert_eq!(
        Kvctl::of(member).input(decoded).code_and_text(&["import", "--encoding=text"])?.0,
        Some(0)
    );
    Ok(())
}

#[tokio::test]
async fn import_refuses_what_is_ambiguous_before_it_writes() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let bare = r#"{"key":"Zm9v","value":"YmFy"}"#;
    let good = r#"{"key":"Zm9v","value":"YmFy","mod_revision":2}"#;
    let leased = format!("{good}\n{}", r#"{"key":"YQ==","mod_revision":3,"lease":255}"#);
    for (input, reason) in [
        (bare, "--encoding=base64"),
        (r#"{"header":{},"kvs":[{"key":"Zm9v"}],"count":1}"#, "--keys-only"),
        (
            r#"{"kvs":[{"key":"YQ==","value":"MQ=="}]} {"kvs":[{"key":"Yg=="},{"key":"Yw=="}]}"#,
            "without --keys-only",
        ),
        (r#"{"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true}"#, "without --limit"),
        (r#"{"header":{},"count":7}"#, "missing field `key`"),
        (r#"{"key":"a b","value":"1","mod_revision":2}"#, "--encoding=text"),
        (&leased, "line 2: the key a has the lease ff"),
        (&format!("{good}\n\n{{\"key\":"), "line 3: EOF"),
    ] {
        let (code, text) = Kvctl::of(member).input(input).code_and_text(&["import"])?;
        ensure!(code == Some(3) && text.contains(reason), "{input}: {text}");
        assert_eq!(member.kvctl(&["export"])?.stdout, b"", "{input}");
    }
    Kvctl::of(member).input(bare).code_and_text(&["import", "--encoding=text"])?;
    assert_eq!(Kvctl::of(member).code_and_text(&["get", "Zm9v"])?.1, "Zm9v\nYmFy\n");
    Ok(())
}

#[test]
fn a_profile_with_an_unknown_key_is_refused() -> Result<()> {
    let home = tempfile::tempdir()?;
    let file = home.path().join("kvd/profiles.json");
    fs::create_dir(home.path().join("kvd"))?;
    // A flag of its own keeps a kvctl that ignores the fault away from the default endpoint.
    let endpoints = format!("--endpoints=unix://{}/none", home.path().display());
    for (content, reason) in [
        (r#"{"Current":"a","profiles":{"a":{"user":"u:p"}}}"#, "`Current`"),
        (r#"{"default":"a","profiles":{"a":{"user":"u:p"}}}"#, "`default`"),
        (r#"{"current":"a","profiles":{"a":{"Endpoints":"b:1"}}}"#, "\"Endpoints\""),
        (r#"{"current":"a","profiles":{"a":{}}}"#, "is empty"),
    ] {
        fs::write(&file, content)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        let mut command = Command::new(binary("kvctl")?);
        command.env("XDG_CONFIG_HOME", home.path());
        let output = command.args(["get", "a", &endpoints]).checked_output()?;
        let error = String::from_utf8(output.stderr)?;
        ensure!(!output.status.success(), "{content}");
        ensure!(error.contains("profiles.json") && error.contains(reason), "{content}: {error}");
    }
    Ok(())
}
