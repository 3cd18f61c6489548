//! Reads the logging flags.
//!
//! Source: etcd `embed/config_logging.go`, `setupLogging`.

use std::path::PathBuf;

use tracing::warn;

use super::types::{LogFormat, LogLevel, LogOutput, LogSettings, Rotation};
use crate::error::{Result, invalid_settings};
use crate::flags::parse::Assignments;
use crate::flags::value;

/// Reads the flags.
///
/// The error names the flag that cannot be used.
pub(super) fn read(assignments: &mut Assignments) -> Result<LogSettings> {
    let logger = assignments.get("logger");
    if logger != "zap" {
        return Err(invalid_settings(format!("unknown logger option {logger:?}")));
    }
    let level = match assignments.get("log-level").to_ascii_lowercase().as_str() {
        "debug" => LogLevel::Debug,
        "info" | "" => LogLevel::Info,
        "warn" | "warning" => LogLevel::Warn,
        "error" => LogLevel::Error,
        "dpanic" | "panic" | "fatal" => LogLevel::Fatal,
        _ => {
            let level = assignments.get("log-level");
            return Err(invalid_settings(format!("unrecognized level: {level:?}")));
        }
    };
    let format = match assignments.get("log-format") {
        "json" | "" => LogFormat::Json,
        "console" => LogFormat::Console,
        other => {
            return Err(invalid_settings(format!(
                "unknown log format: {other}, supported values json, console"
            )));
        }
    };
    let format = assignments.is_set("log-format").then_some(format);
    let names = value::list(assignments.get("log-outputs"));
    if names.len() > 1 && names.iter().any(|name| name == "default") {
        return Err(invalid_settings("multi logoutput for \"default\" is not supported yet"));
    }
    let mut outputs: Vec<LogOutput> = Vec::new();
    for name in names {
        let output = match name.as_str() {
            "default" | "stderr" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            "systemd/journal" if LogOutput::Stderr.is_journal() => LogOutput::Stderr,
            "systemd/journal" => {
                assignments.defer_log(|| {
                    warn!(
                        "log-outputs systemd/journal is written to standard error, which systemd passes to \
                         the journal"
                    );
                });
                LogOutput::Stderr
            }
            path => LogOutput::File(PathBuf::from(path)),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    if outputs.is_empty() {
        outputs.push(LogOutput::Stderr);
    }
    let rotation = match value::bool(assignments.get("enable-log-rotation")) {
        Some(true) => Some(parse_rotation(assignments.get("log-rotation-config-json"), &outputs)?),
        _ => None,
    };
    Ok(LogSettings { level, format, outputs, rotation })
}

fn parse_rotation(json: &str, outputs: &[LogOutput]) -> Result<Rotation> {
    let files = outputs.iter().filter(|output| matches!(output, LogOutput::File(_)));
    if files.count() != 1 {
        return Err(invalid_settings(
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ));
    }
    serde_json::from_str(json).map_err(|error| {
        invalid_settings(format!(
            "invalid log rotation config: {error}; see --log-rotation-config-json"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_wants_one_file_and_lumberjacks_settings() {
        let file = LogOutput::File("kvd.log".into());
        let read = |json| parse_rotation(json, &[LogOutput::Stderr, file.clone()]);
        assert_eq!(read("{}").expect("defaults"), Rotation::default());
        let json = r#"{"maxsize": 5, "MaxAge": 7, "maxbackups": -1, "compress": true, "x": 1}"#;
        let want =
            Rotation { maxsize: 5, maxage: 7, maxbackups: -1, compress: true, localtime: false };
        assert_eq!(read(json).expect("settings"), want);
        for (json, outputs) in [
            ("{", vec![file.clone()]),
            (r#"{"maxsize": "5"}"#, vec![file.clone()]),
            ("{}", vec![LogOutput::Stderr]),
            ("{}", vec![file, LogOutput::File("other".into())]),
        ] {
            parse_rotation(json, &outputs).expect_err(json);
        }
    }
}
