//! Values of flags.

/// Parses a boolean in any of Go's forms. Returns `None` for any other text.
///
/// Source: Go `strconv.ParseBool`.
pub fn parse_bool(text: &[u8]) -> Option<bool> {
    match text {
        b"1" | b"t" | b"T" | b"true" | b"TRUE" | b"True" => Some(true),
        b"0" | b"f" | b"F" | b"false" | b"FALSE" | b"False" => Some(false),
        _ => None,
    }
}

/// Reads a duration such as `1h30m` or `-1.5s`, in nanoseconds. The error is Go's text.
///
/// Source: Go `time.ParseDuration`. Differs from etcd: it also takes days, as in `3d`.
pub fn parse_duration(text: &str) -> Result<i64, String> {
    let invalid = || format!("time: invalid duration {text:?}");
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let end = rest.find(|letter| !is_in_number(letter));
        let (number, after) = rest.split_at(end.unwrap_or(rest.len()));
        let end = after.find(is_in_number);
        let (unit, after) = after.split_at(end.unwrap_or(after.len()));
        if !number.contains(|letter: char| letter.is_ascii_digit()) {
            return Err(invalid());
        }
        if unit.is_empty() {
            return Err(format!("time: missing unit in duration {text:?}"));
        }
        let nanos = unit_nanos(unit)
            .ok_or_else(|| format!("time: unknown unit {unit:?} in duration {text:?}"))?;
        let sum = multiply(number, nanos).and_then(|part| total.checked_add(part));
        total = sum.ok_or_else(invalid)?;
        rest = after;
    }
    let signed = if text.starts_with('-') { -total } else { total };
    i64::try_from(signed).map_err(|_| invalid())
}

fn is_in_number(letter: char) -> bool {
    letter.is_ascii_digit() || letter == '.'
}

fn unit_nanos(unit: &str) -> Option<i128> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        "d" => 86_400_000_000_000,
        _ => return None,
    })
}

/// Multiplies a decimal number by `unit`, without rounding the sum of its digits twice.
fn multiply(number: &str, unit: i128) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let mut value = match whole {
        "" => 0,
        whole => whole.parse::<i128>().ok()?.checked_mul(unit)?,
    };
    let mut scale = unit;
    for digit in fraction.chars() {
        scale /= 10;
        value = value.checked_add(i128::from(digit.to_digit(10)?) * scale)?;
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_in_go() {
        let second = 1_000_000_000;
        for (text, nanos) in [
            ("5s", 5 * second),
            ("1m30s", 90 * second),
            ("1h30m", 5400 * second),
            ("2.5ms", 2_500_000),
            (".5s", second / 2),
            ("1.s", second),
            ("1.5s", second + second / 2),
            ("1h", 3600 * second),
            ("3d", 3 * 86_400 * second),
            ("10us", 10_000),
            ("10µs", 10_000),
            ("1ns", 1),
            ("0", 0),
            ("-1s", -second),
            ("+1s", second),
        ] {
            assert_eq!(parse_duration(text), Ok(nanos), "{text}");
        }
    }

    #[test]
    fn durations_are_refused_in_gos_words() {
        for (text, why) in [
            ("3", "time: missing unit in duration \"3\""),
            ("3x", "time: unknown unit \"x\" in duration \"3x\""),
            ("abc", "time: invalid duration \"abc\""),
            ("", "time: invalid duration \"\""),
            ("1.2.3s", "time: invalid duration \"1.2.3s\""),
            ("9999999h", "time: invalid duration \"9999999h\""),
            ("9999999999h", "time: invalid duration \"9999999999h\""),
            ("1..5s", "time: invalid duration \"1..5s\""),
            (".s", "time: invalid duration \".s\""),
            ("s", "time: invalid duration \"s\""),
            ("-", "time: invalid duration \"-\""),
            ("é", "time: invalid duration \"é\""),
        ] {
            assert_eq!(parse_duration(text), Err(why.to_owned()));
        }
    }
}
