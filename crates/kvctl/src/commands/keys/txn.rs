//! txn: three blocks of lines from standard input, each ended by an empty line.
//!
//! ```text
//! mod("key1") > "0"          conditions: target("key") operator "value"
//!                            (empty line)
//! put key1 "overwrote"       requests if all conditions are true
//!                            (empty line)
//! put key1 "created"         requests if one is false
//! ```
//!
//! Differs from etcd: etcdctl panics on an unknown operator, which is an error here, and on the
//! target `lease`, which is an integer here. A request without a response ends after
//! `--command-timeout`.

use std::io::BufRead;

use bytes::Bytes;
use kvd_base::go::number;
use kvd_base::go::quote::{quote, unquote_prefix};
use kvd_client::pb::compare::CompareResult;
use kvd_client::pb::request_op::Request;
use kvd_client::{Compare, CompareBuilder, Op, Txn};

use super::kv;
use crate::args::{Globals, TxnArgs, TxnLineOp, parse_txn_line};
use crate::commands::Session;
use crate::failure::{Failure, Outcome};
use crate::go_text::argify::split_quoted_args;
use crate::print::Streams;

pub(crate) async fn txn(globals: &Globals, args: &TxnArgs, to: &mut Streams<'_>) -> Outcome {
    if !args.words.is_empty() {
        return Err(Failure::bad_args("txn command does not accept argument"));
    }
    let session = Session::open(globals, to).await?;
    let mut input = std::io::stdin().lock();

    prompt(args, to, "compares:")?;
    let mut conditions = Vec::new();
    while let Some(line) = next_line(&mut input)? {
        conditions.push(parse_compare(&line).map_err(Failure::invalid_input)?);
    }
    prompt(args, to, "success requests (get, put, del):")?;
    let success = read_ops(&mut input, to).await?;
    prompt(args, to, "failure requests (get, put, del):")?;
    let failure = read_ops(&mut input, to).await?;

    let txn = Txn::new().when(conditions).and_then(success).or_else(failure);
    let request = txn.into_request();
    let mut ops = request.success.iter().chain(&request.failure);
    let is_write = ops.any(|op| !matches!(op.request, Some(Request::RequestRange(_))));
    let answer = session
        .client
        .txn(request.into())
        .await
        .map_err(|error| Failure { is_write, ..error.into() })?;
    session.printer.txn(to, &answer)
}

fn prompt(args: &TxnArgs, to: &mut Streams<'_>, text: &str) -> Outcome {
    if args.interactive {
        writeln!(to.out, "{text}")?;
        to.out.flush()?;
    }
    Ok(())
}

/// Returns the next line of a block, or `None` at the empty line that ends it.
fn next_line(input: &mut impl BufRead) -> Result<Option<Vec<u8>>, Failure> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line).map_err(|err| Failure::invalid_input(err.to_string()))?;
    if line.last() != Some(&b'\n') {
        return Err(Failure::invalid_input("EOF"));
    }
    let line = line.trim_ascii().to_vec();
    Ok(if line.is_empty() { None } else { Some(line) })
}

async fn read_ops(input: &mut impl BufRead, to: &mut Streams<'_>) -> Result<Vec<Op>, Failure> {
    let mut ops = Vec::new();
    while let Some(line) = next_line(input)? {
        ops.push(parse_op(&line, to).await?);
    }
    Ok(ops)
}

async fn parse_op(line: &[u8], to: &mut Streams<'_>) -> Result<Op, Failure> {
    let text = String::from_utf8_lossy(line);
    let words = split_quoted_args(line).map_err(|_| Failure::invalid_input("invalid syntax"))?;
    if words.len() < 2 {
        return Err(Failure::invalid_input(format!("invalid txn compare request: {text}")));
    }
    let op = parse_txn_line(words).map_err(|why| {
        Failure::invalid_input(format!("invalid txn request: {text}"))
            .with_details(format!("{why}\n"))
    })?;
    let has_condition = match &op {
        TxnLineOp::Put(args) => args.if_absent || args.if_mod_rev.is_some(),
        TxnLineOp::Get(args) => args.fail_if_missing,
        TxnLineOp::Del(args) => args.if_mod_rev.is_some(),
    };
    if has_condition {
        return Err(Failure::invalid_input(
            "--if-absent, --if-mod-rev and --fail-if-missing are not supported in a transaction: use a \
             comparison, such as mod(\"key\") = \"0\"",
        ));
    }
    Ok(match op {
        TxnLineOp::Put(args) if args.ttl.is_some() => {
            return Err(Failure::invalid_input(
                "a transaction cannot grant a lease: run `kvctl lease grant TTL` first, and use --lease",
            ));
        }
        TxnLineOp::Put(args) => {
            let (key, value, options) = kv::build_put_request(&args, false)?;
            Op::put(key, value, options)
        }
        TxnLineOp::Get(args) if args.backup.from_backup.is_some() || !args.at.is_empty() => {
            return Err(Failure::invalid_input(
                "--at and --from-backup are not supported in a transaction: use --rev",
            ));
        }
        TxnLineOp::Get(args) => {
            let (key, options) = kv::build_get_request(&args)?;
            Op::get(key, options)
        }
        TxnLineOp::Del(args) => {
            let (key, options) = kv::build_del_request(&args)?;
            kv::warn_of_range_delete(&args, to).await?;
            Op::delete(key, options)
        }
    })
}

/// Reads `target("key") operator "value"`. The errors are etcdctl's.
fn parse_compare(line: &[u8]) -> Result<Compare, String> {
    let text = String::from_utf8_lossy(line);
    let Some(paren) = line.iter().position(|byte| *byte == b'(') else {
        return Err(format!("malformed comparison: {text}"));
    };
    let target = &line[..paren];
    let rest = &line[paren + 1..];
    let target = String::from_utf8_lossy(target);
    let (key, operator, value) = scan_comparison(rest).map_err(|(key, operator)| {
        let key = quote(&key);
        let operator = String::from_utf8_lossy(&operator).into_owned();
        format!("malformed comparison: {text}; got {target}({key}) {operator} \"\"")
    })?;
    let result = match &operator[..] {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b">" => CompareResult::Greater,
        b"<" => CompareResult::Less,
        _ => {
            let operator = String::from_utf8_lossy(&operator);
            return Err(format!("malformed comparison: {text} (unknown operator {operator})"));
        }
    };
    let integer = |builder: CompareBuilder<i64>| {
        let digits = String::from_utf8_lossy(&value);
        let number = match &target[..] {
            "lease" => parse_lease_id(&digits),
            _ => number::parse_int(&digits, 10),
        }
        .map_err(|_| format!("invalid txn compare request: {text}"))?;
        Ok(builder.with(result, number))
    };
    match &target[..] {
        "ver" | "version" => integer(Compare::version(key)),
        "c" | "create" => integer(Compare::create_revision(key)),
        "m" | "mod" => integer(Compare::mod_revision(key)),
        "lease" => integer(Compare::lease(key)),
        "val" | "value" => Ok(Compare::value(key).with(result, Bytes::from(value.clone()))),
        _ => Err(format!("malformed comparison: {text} (unknown target {target})")),
    }
}

/// Parses a lease ID. Up to 16 digits are hexadecimal, as `lease list` prints them, and a longer ID is
/// decimal, as in JSON. etcdctl cannot compare leases at all.
fn parse_lease_id(text: &str) -> Result<i64, String> {
    match text.strip_prefix("0x") {
        Some(hex) => number::parse_int(hex, 16),
        None if text.len() > 16 => number::parse_int(text, 10),
        None => number::parse_int(text, 16),
    }
}

type KeyOperatorValue = (Vec<u8>, Vec<u8>, Vec<u8>);

/// Parses `"key") operator "value"`, as Go's `Sscanf` does with `%q) %s %q`. The error contains the key and
/// the operator, as far as they could be parsed.
fn scan_comparison(text: &[u8]) -> Result<KeyOperatorValue, (Vec<u8>, Vec<u8>)> {
    let (key, rest) =
        unquote_prefix(text.trim_ascii_start()).ok_or_else(|| (Vec::new(), Vec::new()))?;
    let only_key = || (key.clone(), Vec::new());
    let after_key = rest.strip_prefix(b")").ok_or_else(only_key)?;
    let rest = skip_required_space(after_key).ok_or_else(only_key)?;
    let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
    if end == 0 {
        return Err(only_key());
    }
    let (operator, rest) = rest.split_at(end);
    let so_far = || (key.clone(), operator.to_vec());
    let rest = skip_required_space(rest).ok_or_else(so_far)?;
    let (value, _) = unquote_prefix(rest).ok_or_else(so_far)?;
    Ok((key, operator.to_vec(), value))
}

/// Skips leading white space. Returns `None` if `text` does not start with any.
fn skip_required_space(text: &[u8]) -> Option<&[u8]> {
    let rest = text.trim_ascii_start();
    (rest.len() < text.len()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_read_as_in_etcdctl() {
        for (line, compare) in [
            (r#"mod("key1") > "0""#, Compare::mod_revision("key1").greater(0)),
            (r#"m("key1")  <   "7" trailing"#, Compare::mod_revision("key1").less(7)),
            (r#"ver( "k") = "1""#, Compare::version("k").equal(1)),
            (r#"create("k") != "1""#, Compare::create_revision("k").not_equal(1)),
            (r#"val("k\x00") = "a\nb""#, Compare::value("k\0").equal("a\nb")),
            (r#"value(`k`) = `v`"#, Compare::value("k").equal("v")),
            (r#"lease("k") = "12""#, Compare::lease("k").equal(0x12)),
            (
                r#"lease("k") = "32697dbe2d1d3a0a""#,
                Compare::lease("k").equal(0x3269_7dbe_2d1d_3a0a_i64),
            ),
            (
                r#"lease("k") = "3632563850270275594""#,
                Compare::lease("k").equal(3_632_563_850_270_275_594_i64),
            ),
            (r#"lease("k") = "0x12ff""#, Compare::lease("k").equal(0x12ff)),
        ] {
            assert_eq!(parse_compare(line.as_bytes()), Ok(compare), "{line}");
        }
    }

    #[test]
    fn malformed_comparisons_are_refused_in_etcdctls_words() {
        for (line, why) in [
            ("bogus", "malformed comparison: bogus"),
            (r#"mod(key1) > "0""#, r#"malformed comparison: mod(key1) > "0"; got mod("")  """#),
            (
                r#"mod("key1") > 0"#,
                r#"malformed comparison: mod("key1") > 0; got mod("key1") > """#,
            ),
            (
                r#"mod("key1")> "0""#,
                r#"malformed comparison: mod("key1")> "0"; got mod("key1")  """#,
            ),
            (
                r#"mod("key1") >"0""#,
                r#"malformed comparison: mod("key1") >"0"; got mod("key1") >"0" """#,
            ),
            (
                r#"foo("key1") > "0""#,
                r#"malformed comparison: foo("key1") > "0" (unknown target foo)"#,
            ),
            (
                r#"mod("key1") ~ "0""#,
                r#"malformed comparison: mod("key1") ~ "0" (unknown operator ~)"#,
            ),
            (r#"mod("key1") > "x""#, r#"invalid txn compare request: mod("key1") > "x""#),
        ] {
            assert_eq!(parse_compare(line.as_bytes()), Err(why.to_owned()), "{line}");
        }
    }
}
