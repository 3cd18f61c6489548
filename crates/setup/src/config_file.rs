//! The config file: YAML or JSON with etcd's keys (`embed.ConfigFromFile`).
//!
//! The keys are the names of flags, in any letter case, except for four maps:
//! `client-transport-security`, `peer-transport-security`, `socket-options` and `discovery-config`.
//! A file replaces all flags and variables. As in etcd, unknown keys are ignored, but kvd logs
//! them.
//!
//! etcd reads YAML 1.1, but kvd's YAML library reads 1.2. This module and `kvd_config` add what is
//! missing: merge keys (`<<`), the words for booleans, numbers such as `8_589_934_592` and `010`, and UTF-16.
//!
//! Differs from etcd: a name or token that looks like a number stays as it is written, where etcd
//! takes `1.10` for `1.1`. Numbers and booleans may be quoted, and a duration may be a text (`5s`). A
//! repeated key is an error, and so are some unknown keys: see `unknown`.

mod units;
mod unknown;

use std::io;
use std::path::Path;

use kvd_base::secret::HIDDEN;
use serde_yaml_ng::{Mapping, Value};
use tracing::info;

use crate::error::{Error, Result, excerpt, invalid_settings};
use crate::flags::parse::{Assignments, Source};
use crate::flags::table::{Flag, Group, Kind, find};
use crate::flags::{secrets, value};

/// The flags that cannot be set in a config file.
const COMMAND_LINE_ONLY: [&str; 6] = [
    "check-config",
    "config-file",
    "version",
    "raft-read-timeout",
    "raft-write-timeout",
    "discovery-fallback",
];

/// The config file sections that contain TLS settings.
const TLS_SECTIONS: [&str; 2] = ["client-transport-security", "peer-transport-security"];

/// Reads the file at `path` and checks the value of each key.
pub fn read(path: &Path) -> Result<Assignments> {
    let mut assignments = to_assignments(kvd_config::read(path))?;
    let path = path.to_owned();
    assignments.defer_log(move || {
        info!(
            path = %path.display(),
            "loaded server configuration, other configuration command line flags and \
             environment variables will be ignored if provided"
        );
    });
    Ok(assignments)
}

fn to_assignments(document: io::Result<Value>) -> Result<Assignments> {
    let document = document.map_err(|error| invalid_settings(error.to_string()))?;
    let mut assignments = Assignments::default();
    if document.is_null() {
        return Ok(assignments);
    }
    let mut unknown_keys = Vec::new();
    for entry in entries(as_map("the document", &document)?)? {
        match find(&entry.flag).filter(|flag| is_file_key(flag)) {
            Some(flag) => set(&mut assignments, &entry.key, flag, entry.value)?,
            None => unknown_keys.push(entry),
        }
    }
    // Handle unknown keys last, because whether one is safe to ignore depends on the values of the known
    // keys.
    for entry in &unknown_keys {
        unknown::ignore(&mut assignments, entry)?;
    }
    Ok(assignments)
}

/// A key of the file with its value.
struct Entry<'a> {
    /// A key inside a map is written as `map.key`.
    key: String,
    /// The flag name that is derived from the key. No such flag exists if the key is misspelled.
    flag: String,
    value: &'a Value,
}

/// Flattens the document into its top-level keys and the keys of its four nested sections.
fn entries(document: &Mapping) -> Result<Vec<Entry<'_>>> {
    let mut entries = Vec::new();
    for (key, value) in document {
        let key = key_text(key);
        match key.as_str() {
            "client-transport-security" | "peer-transport-security" | "socket-options" => {
                for (nested_key, value) in as_map(&key, value)? {
                    let nested_key = key_text(nested_key);
                    let flag = match key.as_str() {
                        "socket-options" => format!("socket-{nested_key}"),
                        _ => transport_flag(key.starts_with("peer"), &nested_key),
                    };
                    let key = format!("{key}.{nested_key}");
                    entries.push(Entry { key, flag, value });
                }
            }
            "discovery-config" => add_discovery_entries(&mut entries, &key, as_map(&key, value)?),
            _ => {
                let flag = key.clone();
                entries.push(Entry { key, flag, value });
            }
        }
    }
    Ok(entries)
}

/// Returns the flag for a key of a transport-security map.
fn transport_flag(is_peer: bool, key: &str) -> String {
    match (is_peer, key) {
        (true, "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (false, "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        (true, _) => format!("peer-{key}"),
        // etcd's file format has no key for a revocation list, so this key is specific to kvd.
        (false, "crl-file") => "client-crl-file".into(),
        (false, _) => key.to_owned(),
    }
}

fn add_discovery_entries<'a>(entries: &mut Vec<Entry<'a>>, path: &str, map: &'a Mapping) {
    for (nested_key, value) in map {
        let nested_key = key_text(nested_key);
        let key = format!("{path}.{nested_key}");
        let flag = match (nested_key.as_str(), value) {
            ("client" | "secure" | "auth", Value::Mapping(map)) => {
                add_discovery_entries(entries, &key, map);
                continue;
            }
            ("username", _) => "discovery-user".to_owned(),
            ("insecure-skip-verify", _) => "discovery-insecure-skip-tls-verify".to_owned(),
            _ => format!("discovery-{nested_key}"),
        };
        entries.push(Entry { key, flag, value });
    }
}

fn set(assignments: &mut Assignments, key: &str, flag: &'static Flag, value: &Value) -> Result<()> {
    let Some(mut text) = to_flag_text(key, flag, value)? else {
        return Ok(());
    };
    if let Some(number) = number_text(value).filter(|number| units::is_unit_forgotten(flag, number))
    {
        text = units::record_and_substitute(assignments, flag, &number).to_owned();
    }
    assignments.set(flag, &text, Source::File).map_err(|value_error| {
        invalid_settings(format!(
            "config file: invalid value {:?} for {}: {}",
            excerpt(&secrets::redact(flag.kind, &text)),
            excerpt(key),
            excerpt(&value_error)
        ))
    })
}

fn is_file_key(flag: &Flag) -> bool {
    flag.group != Group::Legacy && !COMMAND_LINE_ONLY.contains(&flag.name)
}

/// Converts a YAML value to command-line syntax. Returns `None` if the flag keeps its default: the value is
/// null, or is an empty list or choice.
fn to_flag_text(key: &str, flag: &Flag, value: &Value) -> Result<Option<String>> {
    let type_error = || wrong_type(key, value::expected(flag), value);
    let text = match (flag.kind, value) {
        (_, Value::Null) => return Ok(None),
        (Kind::Bool | Kind::Bare, value) => {
            kvd_config::parse_bool(value).ok_or_else(type_error)?.to_string()
        }
        (Kind::SizeOrAuto, Value::String(text)) if text == value::AUTO => text.clone(),
        (Kind::Size | Kind::SizeOrAuto, Value::String(text))
            if value::without_unit(flag.kind, text) != *text =>
        {
            text.clone()
        }
        (Kind::SizeOrAuto | Kind::Size | Kind::Int | Kind::Uint | Kind::Uint32, value) => {
            number_text(value).ok_or_else(type_error)?
        }
        (Kind::Duration, value) => match (number_text(value), value) {
            (Some(nanoseconds), _) => format!("{nanoseconds}ns"),
            (None, Value::String(text)) => text.clone(),
            _ => return Err(type_error()),
        },
        (Kind::List, Value::Sequence(items)) => {
            let items: Option<Vec<String>> = items.iter().map(scalar_text).collect();
            items
                .ok_or_else(|| {
                    invalid_settings(format!("config file: each item of {key} must be a string"))
                })?
                .join(",")
        }
        (_, value) => scalar_text(value).ok_or_else(type_error)?,
    };
    let empty_is_default =
        matches!(flag.kind, Kind::Urls | Kind::List | Kind::Origins | Kind::Choice(_));
    Ok((!(text.is_empty() && empty_is_default)).then_some(text))
}

/// Converts a YAML number to plain decimal text, or returns `None` if it is not a number. Like etcd, it
/// accepts underscores, octal numbers with a leading zero, and whole numbers written as `8.589934592e+09`,
/// which templates produce.
fn number_text(value: &Value) -> Option<String> {
    let digits = value.as_str()?.replace('_', "");
    if let Ok(number) = value::int(&digits) {
        return Some(number.to_string());
    }
    let number: f64 = digits.parse().ok()?;
    if number.fract() == 0.0 {
        Some(format!("{number:.0}"))
    } else {
        number.is_finite().then_some(digits)
    }
}

fn scalar_text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn describe_type(value: &Value) -> &'static str {
    match kvd_config::infer_type(value) {
        Value::Null => "nothing",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Sequence(_) => "a list",
        Value::Mapping(_) | Value::Tagged(_) => "a map",
    }
}

/// Returns the text of a key in lower case, because etcd's reader ignores the case.
fn key_text(key: &Value) -> String {
    let text = scalar_text(key).unwrap_or_else(|| describe_type(key).to_owned());
    // Messages quote the key, so hide the value in a mistyped line such as `password:x` or `password=x`.
    let text = match text.split_once([':', '=']) {
        Some((key, _)) => format!("{key}:{HIDDEN}"),
        None => text,
    };
    excerpt(&text).to_lowercase()
}

fn as_map<'a>(key: &str, value: &'a Value) -> Result<&'a Mapping> {
    static EMPTY: std::sync::OnceLock<Mapping> = std::sync::OnceLock::new();
    match value {
        Value::Mapping(map) => Ok(map),
        Value::Null => Ok(EMPTY.get_or_init(Mapping::new)),
        other => Err(wrong_type(key, "a map", other)),
    }
}

fn wrong_type(key: &str, expected: &str, value: &Value) -> Error {
    invalid_settings(format!("config file: {key} must be {expected}, not {}", describe_type(value)))
}

#[cfg(test)]
mod tests {
    use kvd_base::text_file::decode;

    use kvd_base::secret::Secret;

    use super::*;

    fn parsed(text: &str) -> Result<Assignments> {
        to_assignments(kvd_config::parse(Path::new("kvd.yml"), text))
    }

    #[test]
    fn files_that_are_no_config_files_are_refused_at_once() {
        let directory = tempfile::tempdir().expect("tempdir");
        let path = directory.path().join("kvd.yml");
        let refusal = |text: String| {
            std::fs::write(&path, text).expect("write");
            let refusal = read(&path).expect_err("refused").to_string();
            assert!(refusal.len() < 1000, "{} bytes", refusal.len());
            refusal
        };
        let long = refusal(format!("name: {}", "x".repeat(100 << 20)));
        assert!(long.contains("larger than 1 MiB"), "{long}");
        let deep = refusal("[".repeat(20_000));
        assert!(deep.contains("100 levels deep"), "{deep}");
        let value = refusal(format!("heartbeat-interval: {}", "x".repeat(500_000)));
        assert!(value.contains("heartbeat-interval must be"), "{value}");
        let value = refusal(format!("initial-cluster-state: {}", "x".repeat(500_000)));
        assert!(value.contains("for initial-cluster-state"), "{value}");
        refusal(format!("data-dir{}: x", "x".repeat(500_000)));
    }

    #[test]
    fn reads_etcds_keys_from_yaml_and_json() {
        for text in [
            "name: a\nheartbeat-interval: 50\npre-vote: false\nlog-outputs: [stdout, x.log]\n\
             grpc-keepalive-interval: 3000000000\nauto-compaction-retention: 1\n\
             listen-peer-urls:\nsocket-options: {reuse-port: true}\nwal-dir: null\n",
            "{\"name\": \"a\", \"heartbeat-interval\": 50, \"pre-vote\": false, \"log-outputs\": \
             [\"stdout\", \"x.log\"], \"grpc-keepalive-interval\": 3000000000, \
             \"auto-compaction-retention\": \"1\", \"socket-options\": {\"reuse-port\": true}}",
        ] {
            let read = parsed(text).expect("parse");
            assert_eq!(read.get("name"), "a");
            assert_eq!(read.get("heartbeat-interval"), "50");
            assert_eq!(read.get("pre-vote"), "false");
            assert_eq!(read.get("log-outputs"), "stdout,x.log");
            assert_eq!(value::duration(read.get("grpc-keepalive-interval")), Some(3_000_000_000));
            assert_eq!(read.get("auto-compaction-retention"), "1");
            assert_eq!(read.get("socket-reuse-port"), "true");
            assert_eq!(read.get("listen-peer-urls"), "http://localhost:2380");
            read.check_supported().expect("nothing refused");
        }
    }

    #[test]
    fn discovery_config_is_its_flags_and_empty_values_are_defaults() {
        let discovery = "discovery-config: {token: t, client: {auth: {username: u}}}";
        let read = parsed(discovery).expect("parse");
        assert_eq!(read.get("discovery-user"), "u");
        assert_eq!(read.secret("discovery-token"), Some(&Secret::new("t")));
        let defaults = "client-transport-security: {cert-file: '', client-cert-auth: false}";
        parsed(defaults).expect("parse").check_supported().expect("defaults are no refusal");
    }

    #[test]
    fn transport_security_is_the_flags_of_its_port() {
        let read = parsed(
            "client-transport-security: {cert-file: a, allowed-cn: [x, y], crl-file: c,\n\
             skip-client-san-verification: true, auto-tls: true}\n\
             peer-transport-security: {client-cert-file: b, allowed-hostname: [h],\n\
             skip-client-san-verification: true, trusted-ca-file: t, auto-tls: true}\n\
             self-signed-cert-validity: 2\n",
        )
        .expect("parse");
        for (flag, value) in [
            ("cert-file", "a"),
            ("client-cert-allowed-cn", "x,y"),
            ("client-crl-file", "c"),
            ("skip-client-san-verification", "true"),
            ("auto-tls", "true"),
            ("peer-client-cert-file", "b"),
            ("peer-cert-allowed-hostname", "h"),
            ("peer-skip-client-san-verification", "true"),
            ("peer-trusted-ca-file", "t"),
            ("peer-auto-tls", "true"),
            ("self-signed-cert-validity", "2"),
        ] {
            assert_eq!(read.get(flag), value, "{flag}");
        }
        read.check_supported().expect("nothing refused");
    }

    #[test]
    fn passes_over_unknown_keys_but_names_them() {
        let mut read = parsed("nonsense: 4\nraft-read-timeout: 1").expect("parse");
        assert_eq!(read.take_deferred_logs().len(), 2);
    }

    #[test]
    fn keys_with_other_separators_are_recorded_with_their_correct_spelling() {
        let read = parsed(
            "BACKUP_TO: x\nautoCompactionRetention: 1h\npre_vote: false\ndiscovery_config: {}\n\
             socket-options: {reuse_port: true}\ndiscovery-config: {client: {dial_timeout: 1s}}\n\
             Log-Level: warn\nx-name: a\n.name: a\nproxy_dial_timeout: 1\n",
        )
        .expect("parse");
        assert_eq!(
            Vec::from_iter(read.misspelled().iter().map(|it| &it.correct)),
            [
                "backup-to",
                "auto-compaction-retention",
                "pre-vote",
                "discovery-config",
                "socket-options.reuse-port",
                "discovery-config.client.dial-timeout"
            ]
        );
    }

    #[test]
    fn reads_the_booleans_of_yaml_11_and_whole_numbers_however_written() {
        let read = parsed(
            "pre-vote: no\nstrict-reconfig-check: Off\nenable-pprof: yes\nunsafe-no-fsync: on\n\
             quota-backend-bytes: 8.589934592e+09\ngrpc-keepalive-interval: 3e9\n",
        )
        .expect("parse");
        assert_eq!(read.get("pre-vote"), "false");
        assert_eq!(read.get("strict-reconfig-check"), "false");
        assert_eq!(read.get("enable-pprof"), "true");
        assert_eq!(read.get("unsafe-no-fsync"), "true");
        assert_eq!(read.get("quota-backend-bytes"), "8589934592");
        assert_eq!(value::duration(read.get("grpc-keepalive-interval")), Some(3_000_000_000));
    }

    #[test]
    fn texts_that_look_like_something_else_stay_as_they_are_written() {
        for text in [
            "1.10",
            "1e5",
            "1E5",
            "0x10",
            "0o17",
            "010",
            "+5",
            "1_000",
            ".5",
            "1.",
            "yes",
            "True",
            "off",
            "y",
            "2026-01-02",
            "12:30:45",
            ".inf",
            ".NaN",
            "nil",
            "none",
            "-0",
            "=",
            "'1.10'",
        ] {
            let read = parsed(&format!(
                "x: &n {text}\nname: {text}\ninitial-cluster-token: *n\ndata-dir: {text}\n\
                 client-transport-security: {{allowed-cn: [{text}, a], <<: {{cert-file: {text}}}}}\n\
                 discovery-config: {{client: {{auth: {{username: {text}}}}}}}\n"
            )).expect(text);
            let bare = text.trim_matches('\'');
            assert_eq!(read.secret("discovery-user"), Some(&Secret::new(bare)));
            for flag in ["name", "initial-cluster-token", "data-dir", "cert-file"] {
                assert_eq!(read.get(flag), bare, "{flag}");
            }
            assert_eq!(read.get("client-cert-allowed-cn"), format!("{bare},a"));
        }
        for nothing in ["", "~", "null", "Null", "NULL"] {
            let read = parsed(&format!("name: {nothing}\n")).expect(nothing);
            assert_eq!(read.get("name"), "default", "as in etcd");
        }
    }

    #[test]
    fn numbers_booleans_and_durations_may_be_quoted() {
        let read = parsed(
            "pre-vote: 'false'\nenable-pprof: \"TRUE\"\nheartbeat-interval: '100'\n\
             grpc-keepalive-interval: '3000000000'\ngrpc-keepalive-timeout: '5s'\n",
        )
        .expect("parse");
        assert_eq!(read.get("pre-vote"), "false");
        assert_eq!(read.get("enable-pprof"), "true");
        assert_eq!(read.get("heartbeat-interval"), "100");
        let interval = value::duration(read.get("grpc-keepalive-interval"));
        assert_eq!(interval, Some(3_000_000_000));
        assert_eq!(read.get("grpc-keepalive-timeout"), "5s");
    }

    #[test]
    fn merge_keys_work_also_in_what_is_merged() {
        let read = parsed(
            "x-all: &all {client-cert-auth: true, trusted-ca-file: ca, cert-file: no}\n\
             x-tls: &tls {<<: *all, key-file: key}\n\
             client-transport-security: {<<: *tls, cert-file: cert}\n\
             peer-transport-security: {<<: [*tls]}\n",
        )
        .expect("parse");
        for (flag, value) in [
            ("client-cert-auth", "true"),
            ("trusted-ca-file", "ca"),
            ("cert-file", "cert"),
            ("key-file", "key"),
            ("peer-client-cert-auth", "true"),
            ("peer-cert-file", "no"),
        ] {
            assert_eq!(read.get(flag), value, "{flag}");
        }
    }

    #[test]
    fn reads_letter_cases_numbers_and_encodings_as_etcd() {
        let text = "Name: \u{e4}\nClient-Transport-Security: {Client-Cert-Auth: true}\n\
                    quota-backend-bytes: 8_589_934_592\nheartbeat-interval: 0144\n\
                    grpc-keepalive-interval: 3_000_000_000\nelection-timeout: 0x3e8\n";
        let units: Vec<u16> = format!("\u{feff}{text}").encode_utf16().collect();
        let little: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let big: Vec<u8> = units.iter().flat_map(|unit| unit.to_be_bytes()).collect();
        let marked = format!("\u{feff}{text}").into_bytes();
        for bytes in [text.as_bytes().to_vec(), marked, little, big] {
            let read = parsed(&decode(bytes).expect("decoded")).expect("parse");
            assert_eq!(read.get("name"), "\u{e4}");
            assert_eq!(read.get("client-cert-auth"), "true");
            assert_eq!(read.get("quota-backend-bytes"), "8589934592");
            assert_eq!(read.get("heartbeat-interval"), "100");
            assert_eq!(read.get("election-timeout"), "1000");
            let interval = value::duration(read.get("grpc-keepalive-interval"));
            assert_eq!(interval, Some(3_000_000_000));
        }
        decode(vec![0xff, 0xfe, 0]).expect_err("half a letter");
    }

    #[test]
    fn refuses_unknown_keys_that_could_open_the_member_or_move_its_data() {
        for (text, hint) in [
            ("data_dir: x", ": did you mean data-dir?"),
            ("client-transport-securiity: {a: b}", "client-transport-security?"),
            ("peer-transport-security: {ca: x}", "crl-file"),
            ("client-transport-security: {client-cert-aut: true}", "client-cert-auth?"),
        ] {
            let error = parsed(text).expect_err(text).to_string();
            assert!(error.ends_with(hint), "{text}: {error}");
        }
        for text in ["client-transport-security: {ca-file: }", "x-y: {cert-file: a}"] {
            parsed(text).expect(text);
        }
    }

    #[test]
    fn near_misses_are_recorded_but_settings_of_etcd_are_not() {
        for (key, correct) in [
            ("backup-key-flie", "backup-key-file"),
            ("backup-key", "backup-key-file"),
            ("nmae", "name"),
            ("data-dri", "data-dir"),
            ("listen-client-url", "listen-client-urls"),
            ("auto-compacton-retension", "auto-compaction-retention"),
            ("socket-option", "socket-options"),
        ] {
            let read = parsed(&format!("{key}: x")).expect(key);
            assert_eq!(read.misspelled()[0].correct, correct);
        }
        let legacy = crate::flags::table::all().filter(|flag| !is_file_key(flag));
        let others = ["ca-file", "enable-v3", "max-snapshot", "peers", "addr", "log_output"];
        for key in legacy.map(|flag| flag.name).chain(others) {
            let read = parsed(&format!("{key}: x")).expect(key);
            assert_eq!(read.misspelled(), [], "{key}");
        }
    }

    #[test]
    fn a_misnamed_tls_key_is_ignored_only_if_other_keys_do_its_job() {
        let tls = "cert-file: c, key-file: k";
        for (key, other_keys, correct) in [
            ("peer-client-cert-auth: true", "trusted-ca-file: ca", "client-cert-auth"),
            ("peer-client-cert-auth: true", "client-cert-auth: true", "client-cert-auth"),
            ("ca-file: ca", "trusted-ca-file: ca", "trusted-ca-file"),
            ("peer-trusted-ca-file: ca", "trusted-ca-file: ca", "trusted-ca-file"),
            ("peer-cert-allowed-cn: a", "allowed-cn: [a]", "allowed-cn"),
            ("peer-crl-file: r", "crl-file: r", "crl-file"),
        ] {
            let text = format!("peer-transport-security: {{{key}, {other_keys}, {tls}}}");
            assert_eq!(parsed(&text).expect(&text).misspelled(), []);
            let text = format!("peer-transport-security: {{{key}, {tls}}}");
            let error = parsed(&text).expect_err(&text).to_string();
            let hint = error.trim_end_matches(" It also requires cert-file and trusted-ca-file");
            assert!(hint.ends_with(&format!("did you mean {correct}?")), "{error}");
        }
        for (keys, is_accepted) in [
            ("peer-cert-file: c, cert-file: c", true),
            ("peer-cert-file: c, auto-tls: true", false),
            ("peer-auto-tls: true, cert-file: c", true),
            ("peer-auto-tls: true", false),
            ("peer-client-cert-auth: true, trusted-ca-file: ca, auto-tls: true", false),
            ("peer-cert-allowed-cn: a, allowed-cn: [a, b]", false),
            ("log-level: debug, debug: true", true),
            ("tls-min-version: TLS1.3", false),
            ("data-dir: x", false),
        ] {
            let outcome = parsed(&format!("peer-transport-security: {{{keys}}}"));
            assert_eq!(outcome.is_ok(), is_accepted, "{keys}: {outcome:?}");
        }
    }

    #[test]
    fn a_forgotten_unit_is_a_mistake_only_in_kvds_own_durations() {
        for (key, written, used, mistakes) in [
            ("backup-keep", "30", "0", 1),
            ("backup-keep", "'59999999999'", "0", 1),
            ("backup-keep", "60000000000", "60000000000ns", 0),
            ("backup-keep", "30s", "30s", 0),
            ("auto-finalize-upgrade-after", "48", "0", 1),
            ("scrub-interval", "0.5", "24h", 1),
            ("scrub-interval", "999_999", "24h", 1),
            ("scrub-interval", "1000000", "1000000ns", 0),
            ("scrub-interval", "0", "0ns", 0),
            ("grpc-keepalive-interval", "30", "30ns", 0),
        ] {
            let read = parsed(&format!("{key}: {written}")).expect(key);
            assert_eq!(
                (read.get(key), read.misspelled().len()),
                (used, mistakes),
                "{key}: {written}"
            );
        }
    }

    #[test]
    fn complains_about_shapes() {
        for text in
            ["heartbeat-interval: x", "pre-vote: 1", "name: [a]", "socket-options: 4", "[a]"]
        {
            let value_error = parsed(text).expect_err(text).to_string();
            assert!(value_error.contains(" must be "), "{value_error}");
        }
        for (text, reason) in [
            ("data-dir: [", "error converting YAML to JSON: kvd.yml: "),
            ("name: 123456789012345678901234", "must be quoted"),
            ("grpc-keepalive-interval: soon", "expected a duration with a unit"),
            (
                "listen-client-urls: [a]",
                "listen-client-urls must be a comma-separated string, not a list",
            ),
            ("heartbeat-interval: -1", "invalid value \"-1\""),
            ("heartbeat-interval: 100.5", "invalid value \"100.5\""),
            ("listen-peer-urls: x", "invalid value \"x\""),
        ] {
            let value_error = parsed(text).expect_err(text).to_string();
            assert!(value_error.contains(reason), "{value_error}");
        }
    }
}
