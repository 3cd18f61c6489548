//! Formats one log line.
//!
//! JSON:
//! `{"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"kvd/run.rs:12","msg":"…","field":…}`.
//! Console: time, level, caller, message, and the fields as one JSON object, separated by tabs.
//! Plain: `03:04:05 warning: message (field: value, …)`, in local time.

use std::fmt;
use std::time::SystemTime;

use chrono::{DateTime, Local};
use kvd_base::escape;
use kvd_setup::settings::LogFormat;
use serde_json::Value;
use tracing::field::{Field, Visit};

/// The keys with which every JSON line begins.
const HEAD_KEYS: [&str; 4] = ["level", "ts", "caller", "msg"];
/// The field with the number of lines that were left out.
const LEFT_OUT: &str = "repeats_left_out";

/// The parts of a line besides the message and the fields.
pub(super) struct Head<'a> {
    pub(super) time: SystemTime,
    pub(super) level: &'a str,
    pub(super) file: Option<&'a str>,
    pub(super) line: Option<u32>,
}

/// The message and the fields of an event, in their order.
#[derive(Default)]
pub(super) struct Fields {
    message: String,
    fields: Vec<(String, Value)>,
}

impl Fields {
    fn put(&mut self, field: &Field, value: Value) {
        if field.name() == "message" {
            self.message = match value {
                Value::String(text) => text,
                other => other.to_string(),
            };
            return;
        }
        // The bridge of the `log` crate adds fields that repeat the caller.
        if !field.name().starts_with("log.") {
            self.push(field.name(), value);
        }
    }

    /// Adds a field. If the line already has that key, the name gets a `_` appended: log collectors
    /// refuse duplicate keys, or keep only one of the values.
    fn push(&mut self, name: &str, value: Value) {
        let mut key = name.to_owned();
        while HEAD_KEYS.contains(&&*key) || self.fields.iter().any(|(taken, _)| *taken == key) {
            key.push('_');
        }
        self.fields.push((key, value));
    }

    pub(super) fn message(&self) -> &str {
        &self.message
    }

    /// Truncates the message and each field to `bytes_max`.
    pub(super) fn truncate(&mut self, bytes_max: usize) {
        if let Some(short) = truncated(&self.message, bytes_max) {
            self.message = short;
        }
        for (_, value) in &mut self.fields {
            let short = match &*value {
                Value::String(text) => truncated(text, bytes_max),
                list @ Value::Array(_) => truncated(&list.to_string(), bytes_max),
                _ => None,
            };
            if let Some(short) = short {
                *value = short.into();
            }
        }
    }

    /// Adds the number of lines with this message that were left out, unless it is 0.
    pub(super) fn note_left_out(&mut self, lines: u64) {
        if lines > 0 {
            self.push(LEFT_OUT, lines.into());
        }
    }

    /// Returns the line with its newline.
    pub(super) fn finish(self, format: LogFormat, head: &Head<'_>) -> String {
        let time = humantime::format_rfc3339_micros(head.time);
        let caller = caller(head.file, head.line);
        let fields: Vec<String> = self
            .fields
            .iter()
            .map(|(name, value)| format!("{}:{}", quote_text(name), json(value)))
            .collect();
        match format {
            LogFormat::Json => {
                let mut line = format!(
                    "{{\"level\":\"{}\",\"ts\":\"{time}\",\"caller\":{},\"msg\":{}",
                    head.level,
                    quote_text(&caller),
                    quote_text(&self.message)
                );
                for field in fields {
                    line.push(',');
                    line.push_str(&field);
                }
                line.push_str("}\n");
                line
            }
            LogFormat::Plain => self.plain(head),
            LogFormat::Console => {
                let message = escape::line(&self.message);
                let mut line = format!("{time}\t{}\t{caller}\t{message}", head.level);
                if !fields.is_empty() {
                    line.push_str(&format!("\t{{{}}}", fields.join(", ")));
                }
                line.push('\n');
                line
            }
        }
    }
}

fn quote_text(text: &str) -> String {
    json(&Value::from(text))
}

impl Fields {
    fn plain(&self, head: &Head<'_>) -> String {
        let time = DateTime::<Local>::from(head.time).format("%H:%M:%S");
        let mark = match head.level {
            "info" | "debug" => "",
            "warn" => "warning: ",
            _ => "error: ",
        };
        let texts: Vec<String> = self
            .fields
            .iter()
            .map(|(name, value)| {
                let value = match value {
                    Value::String(text) => escape::line(text).into_owned(),
                    other => json(other),
                };
                format!("{name}: {value}")
            })
            .collect();
        let fields = match &texts[..] {
            [] => String::new(),
            texts => format!(" ({})", texts.join(", ")),
        };
        let message = escape::line(self.message.trim_end_matches([' ', ':']));
        format!("{time} {mark}{message}{fields}\n")
    }
}

/// Returns the start of a text and its length, or `None` if it has `bytes_max` at most.
fn truncated(text: &str, bytes_max: usize) -> Option<String> {
    if text.len() <= bytes_max {
        return None;
    }
    let start = (0..=bytes_max).rev().find_map(|end| text.get(..end))?;
    Some(format!("{start}… ({} bytes)", text.len()))
}

/// Returns a value as JSON that a terminal does not act on. Clients choose some texts.
fn json(value: &Value) -> String {
    escape::json(&value.to_string()).into_owned()
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.put(field, value.to_string().into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        // A list of texts prints as JSON, and zap writes lists as lists.
        let list = text.starts_with('[').then(|| serde_json::from_str(&text).ok()).flatten();
        self.put(field, list.unwrap_or(Value::String(text)));
    }
}

/// Returns zap's short caller: the last directory, the file and the line. `src` is left out.
fn caller(file: Option<&str>, line: Option<u32>) -> String {
    let Some(file) = file else {
        return String::new();
    };
    let parts: Vec<&str> = file.split('/').filter(|part| *part != "src").collect();
    let short = parts[parts.len().saturating_sub(2)..].join("/");
    match line {
        Some(line) => format!("{short}:{line}"),
        None => short,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_lines_are_for_people() {
        let mut fields = Fields { message: "slow disk: ".into(), ..Fields::default() };
        for (name, value) in [("path", Value::from("/a\x1b[2J")), ("seconds", Value::from(2))] {
            fields.push(name, value);
        }
        let head = Head { time: SystemTime::now(), level: "warn", file: None, line: None };
        let line = fields.finish(LogFormat::Plain, &head);
        let (time, rest) = line.split_once(' ').expect("a time");
        assert_eq!(time.len(), "03:04:05".len(), "{line}");
        let want = "warning: slow disk (path: /a\\u{1b}[2J, seconds: 2)\n";
        assert_eq!(rest, want);
    }

    #[test]
    fn no_json_line_has_a_key_twice() {
        let mut fields = Fields::default();
        let names = ["level", "level_", "ts", "caller", "msg", "a", "a", LEFT_OUT];
        for name in names {
            fields.push(name, 4.into());
        }
        fields.note_left_out(1);
        let head = Head { time: SystemTime::now(), level: "warn", file: None, line: None };
        let line = fields.finish(LogFormat::Json, &head);
        let object: serde_json::Map<String, Value> = serde_json::from_str(&line).unwrap();
        assert_eq!(object.len(), HEAD_KEYS.len() + names.len() + 1, "{line}");
        assert_eq!(object["level"], "warn");
        assert_eq!(object["level_"], 4);
    }

    #[test]
    fn callers_are_short() {
        assert_eq!(caller(Some("crates/kvd/src/run.rs"), Some(7)), "kvd/run.rs:7");
        assert_eq!(caller(Some("crates/setup/src/settings/types.rs"), None), "settings/types.rs");
        assert_eq!(caller(None, None), "");
    }
}
