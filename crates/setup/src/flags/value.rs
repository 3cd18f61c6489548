//! Parses flag values in Go's syntax, with etcd's error messages.

use std::time::Duration;

use kvd_base::amounts::{SIZE_ADVICE, parse_size};
use kvd_base::go;
use kvd_base::urls;

use super::table::{Flag, Kind};
use crate::gates::FeatureGates;

/// The keyword that [`Kind::SizeOrAuto`] accepts instead of a size.
pub const AUTO: &str = "auto";

/// Why a value is invalid. The caller prefixes it with the flag's name and value.
pub type ValueError = String;

/// Checks `text` as a value of `flag`. An error begins with etcd's text, and adds what is expected.
pub fn check(flag: &Flag, text: &str) -> Result<(), ValueError> {
    let with_expectation = |value_error| format!("{value_error}: expected {}", expected(flag));
    match flag.kind {
        Kind::Bool => bool(text).map(drop).ok_or_else(|| with_expectation(parse_error())),
        Kind::Bare | Kind::Text | Kind::List => Ok(()),
        Kind::Secret | Kind::Login | Kind::SecretUrl => Ok(()),
        Kind::SizeOrAuto if text == AUTO => Ok(()),
        Kind::Int => int(text).map(drop).map_err(with_expectation),
        Kind::SizeOrAuto => int(text).map(drop).map_err(with_size_advice),
        Kind::Size => uint(text).map(drop).map_err(with_size_advice),
        Kind::Uint => uint(text).map(drop).map_err(with_expectation),
        Kind::Uint32 => uint32(text).map(drop),
        Kind::Duration => duration(text).map(drop).ok_or_else(|| with_expectation(parse_error())),
        Kind::Origins if text == "*" || text.is_empty() => Ok(()),
        Kind::Origins => check_origins(text),
        Kind::Urls => urls::parse_list(text).map(drop).map_err(|e| e.to_string()),
        Kind::Choice(words) if words.contains(&text) => Ok(()),
        Kind::Choice(words) => Err(format!("invalid value: expected one of {}", words.join(", "))),
        Kind::Gates => FeatureGates::default().set(text),
    }
}

/// Describes the values that `flag` accepts, including the unit if the value is a bare number.
pub(crate) fn expected(flag: &Flag) -> &'static str {
    match (flag.kind, flag.name) {
        (_, "heartbeat-interval") => "milliseconds, such as 100",
        (_, "election-timeout") => "milliseconds, such as 2000",
        (_, "auth-token-ttl") => "seconds, such as 300",
        (_, "self-signed-cert-validity") => "years, such as 1",
        (Kind::Uint, name) if name.starts_with("proxy-") => "milliseconds, such as 5000",
        (Kind::Uint, name) if name.ends_with("-megabytes") => "megabytes, such as 100",
        (Kind::Int | Kind::Uint | Kind::Uint32, _) => "a whole number",
        (Kind::Size, _) => "a number of bytes or a size such as 8GiB",
        (Kind::SizeOrAuto, _) => "a number of bytes, a size such as 8GiB, or auto",
        (Kind::Duration, _) => "a duration with a unit, such as 500ms, 10s or 1h",
        (Kind::Bool | Kind::Bare, _) => "true or false",
        (Kind::Urls | Kind::Origins | Kind::Gates, _) => "a comma-separated string",
        (Kind::List, _) => "a list of strings",
        _ => "a string",
    }
}

/// Checks a list of origins. Unlike a member's URL, an origin may omit its port.
fn check_origins(text: &str) -> Result<(), String> {
    for origin in text.split(',').map(str::trim) {
        let host = origin.split_once("://").map_or("", |(_, host)| host);
        match urls::Url::parse(origin) {
            Ok(_) => {}
            Err(_) if host.contains('/') => {
                return Err(format!("URL must not contain a path: {origin}"));
            }
            Err(_) if host.contains('*') => {
                return Err(format!("{origin} contains a wildcard: list each origin"));
            }
            Err(_) if !host.is_empty() && urls::Url::parse(&format!("{origin}:1")).is_ok() => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    Ok(())
}

/// Reports whether two texts mean the same value, so that a flag with its default value counts as
/// not set.
pub fn are_equivalent(kind: Kind, left: &str, right: &str) -> bool {
    match kind {
        Kind::Bool => bool(left) == bool(right),
        Kind::Int | Kind::SizeOrAuto => int(left).ok() == int(right).ok(),
        Kind::Uint | Kind::Uint32 | Kind::Size => uint(left).ok() == uint(right).ok(),
        Kind::Duration => duration(left) == duration(right),
        _ => left == right,
    }
}

/// Converts a size such as `8GiB` to a plain number of bytes. Returns any other value unchanged.
pub fn without_unit(kind: Kind, text: &str) -> String {
    let has_unit =
        matches!(kind, Kind::Size | Kind::SizeOrAuto) && text.ends_with(char::is_alphabetic);
    match parse_size(text) {
        Some(bytes) if has_unit => bytes.to_string(),
        _ => text.to_owned(),
    }
}

fn with_size_advice(value_error: ValueError) -> ValueError {
    format!("{value_error}: {SIZE_ADVICE}")
}

fn parse_error() -> ValueError {
    "parse error".into()
}

/// Reads a boolean as Go's `strconv.ParseBool`.
pub fn bool(text: &str) -> Option<bool> {
    go::parse_bool(text.as_bytes())
}

/// Reads a number as Go's `strconv.ParseInt(text, 0, 64)`.
pub fn int(text: &str) -> Result<i64, ValueError> {
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let magnitude = i128::from(uint(digits)?);
    let value = if negative { -magnitude } else { magnitude };
    i64::try_from(value).map_err(|_| "value out of range".into())
}

/// Reads a number as Go's `strconv.ParseUint(text, 0, 64)`: decimal, `0x`, `0o` or a leading `0`,
/// `0b`, and underscores.
pub fn uint(text: &str) -> Result<u64, ValueError> {
    parse_uint(text).map_err(|error| match error {
        NumberError::Syntax => parse_error(),
        NumberError::Range => "value out of range".into(),
    })
}

/// Why a number is invalid. Go's error messages differ for 32-bit and 64-bit flags.
enum NumberError {
    Syntax,
    Range,
}

fn parse_uint(text: &str) -> Result<u64, NumberError> {
    let lowercase_text = text.to_ascii_lowercase();
    let (radix, digits) = if let Some(rest) = lowercase_text.strip_prefix("0x") {
        (16, rest)
    } else if let Some(rest) = lowercase_text.strip_prefix("0o") {
        (8, rest)
    } else if let Some(rest) = lowercase_text.strip_prefix("0b") {
        (2, rest)
    } else if lowercase_text.len() > 1 && lowercase_text.starts_with('0') {
        (8, &lowercase_text[1..])
    } else {
        (10, lowercase_text.as_str())
    };
    let has_misplaced_underscore = lowercase_text.starts_with('_')
        || lowercase_text.ends_with('_')
        || lowercase_text.contains("__");
    let digits: String = digits.chars().filter(|c| *c != '_').collect();
    if has_misplaced_underscore || digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return Err(NumberError::Syntax);
    }
    u64::from_str_radix(&digits, radix).map_err(|_| NumberError::Range)
}

fn uint32(text: &str) -> Result<u32, ValueError> {
    let go_error =
        |what: &str| -> ValueError { format!("strconv.ParseUint: parsing {text:?}: {what}") };
    let value_u64 = parse_uint(text).map_err(|error| match error {
        NumberError::Syntax => go_error("invalid syntax"),
        NumberError::Range => go_error("value out of range"),
    })?;
    u32::try_from(value_u64).map_err(|_| go_error("value out of range"))
}

/// Reads a duration in nanoseconds, as Go's `time.ParseDuration`.
pub fn duration(text: &str) -> Option<i64> {
    go::parse_duration(text).ok()
}

/// Converts nanoseconds to a `Duration`. A negative number becomes 0.
pub fn to_duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

/// Splits a list at its commas and drops empty and repeated parts.
pub fn list(text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        if !parts.iter().any(|other| other == part) {
            parts.push(part.to_owned());
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_follow_go() {
        assert_eq!(uint("0x10"), Ok(16));
        assert_eq!(uint("010"), Ok(8));
        assert_eq!(uint("1_000"), Ok(1000));
        assert_eq!(uint("0"), Ok(0));
        assert_eq!(uint(""), Err("parse error".into()));
        assert_eq!(uint("-1"), Err("parse error".into()));
        assert_eq!(uint("99999999999999999999999"), Err("value out of range".into()));
        assert_eq!(int("-5"), Ok(-5));
        assert_eq!(int("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(int("9223372036854775808"), Err("value out of range".into()));
        assert!(uint32("4294967295").is_ok());
        assert_eq!(
            uint32("99999999999"),
            Err("strconv.ParseUint: parsing \"99999999999\": value out of range".into())
        );
    }

    #[test]
    fn booleans_follow_go() {
        assert_eq!(bool("T"), Some(true));
        assert_eq!(bool("False"), Some(false));
        assert_eq!(bool("yes"), None);
    }
}
