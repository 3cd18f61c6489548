//! get, put, del, compaction.

use std::ffi::OsString;
use std::io::Read as _;
use std::time::Duration;

use bytes::Bytes;
use kvd_base::go::number;
use kvd_base::go::quote::quote;
use kvd_client::{
    DeleteOptions, GetOptions, PutOptions, RangeResponse, SortOrder, SortTarget, Span, WireError,
};
use kvd_viewer::Viewer;
use prost::Message as _;

use super::conditional;
use crate::args::{self, CompactionArgs, DelArgs, GetArgs, Globals, PutArgs};
use crate::commands::output::{key_excerpt, notify};
use crate::commands::past::times::{describe_server_choice, resolve_revision};
use crate::commands::{Session, bytes, is_serializable, past, progress};
use crate::failure::{CONDITION_FAILED, Failure, MISSING, Outcome};
use crate::print::Streams;

/// Delay between the warning about a range delete and the request, so that the user can press Ctrl-C.
const RANGE_DELETE_WARNING_DELAY: Duration = Duration::from_secs(2);

pub(crate) async fn get(globals: &Globals, args: &GetArgs, to: &mut Streams<'_>) -> Outcome {
    let (key, options) = build_get_request(args)?;
    let mut request = options.into_request(&key);
    let mut session = Session::open(globals, to).await?;
    if !args.at.is_empty() && args.rev != 0 {
        return Err(Failure::bad_args("`--at` and `--rev` cannot be set at the same time"));
    }
    let mut response = match past::from_backup::read_range_from_backup(
        &session.client,
        &args.backup,
        &request,
        &args.at,
        to,
    )
    .await?
    {
        Some(response) => response,
        None => {
            if !args.at.is_empty() {
                let client = &session.client;
                request.revision = resolve_revision(client, &request.key, &args.at).await?;
                if let Some(choice) =
                    describe_server_choice(client, &args.at, request.revision).await
                {
                    notify(to, &choice)?;
                }
            }
            if args.stream {
                session.client.range_streamed(request).await?
            } else {
                session.client.range(request).await?
            }
        }
    };
    if args.count_only && session.printer.format_name() != "fields" {
        return Err(Failure::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if args.print_value_only && !session.printer.try_enable_values_only() {
        return Err(Failure::bad_args("print-value-only is only for `--write-out=simple`"));
    }
    if args.pretty {
        render_kubernetes_values(&mut response, &args.view.viewer()?)?;
    }
    session.printer.get(to, &response)?;
    let is_missing = if args.count_only { response.count == 0 } else { response.kvs.is_empty() };
    if args.fail_if_missing && is_missing {
        return Err(Failure::new(MISSING, format!("no key was found for {}", key_excerpt(&key))));
    }
    Ok(())
}

/// Replaces each value that is a Kubernetes object with its YAML.
fn render_kubernetes_values(response: &mut RangeResponse, viewer: &Viewer) -> Outcome {
    let pairs = response.decode_kvs().map_err(|error| Failure::error(error.to_string()))?;
    for (encoded, mut kv) in response.kvs.iter_mut().zip(pairs) {
        if let Some(yaml) = viewer.yaml(&kv.value) {
            kv.value = kvd_base::escape::json(yaml.trim_end()).into_owned().into();
            *encoded = kv.encode_to_vec().into();
        }
    }
    Ok(())
}

/// Turns the arguments of `get` into a request.
pub(crate) fn build_get_request(args: &GetArgs) -> Result<(Bytes, GetOptions), Failure> {
    let Some(key) = args.keys.first() else {
        return Err(Failure::bad_args(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    };
    check_exclusive_flags(args.prefix, args.from_key)?;
    if args.keys_only && args.count_only {
        return Err(Failure::bad_args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let mut options = GetOptions::new();
    if is_serializable(&args.consistency)? {
        options = options.serializable();
    }
    let span = span_from_flags(args.keys.get(1), args.prefix, args.from_key)?;
    // Parse `--order` before `--sort-by`, so that if both are invalid, the error is the same as etcdctl's.
    let order = parse_sort_order(&args.order)?;
    options = options
        .span(span)
        .limit(args.limit)
        .revision(args.rev)
        .sort(parse_sort_target(&args.sort_by)?, order);
    if args.keys_only {
        options = options.keys_only();
    }
    if args.count_only {
        options = options.count_only();
    }
    for (name, min, max) in [
        ("Create", args.min_create_rev, args.max_create_rev),
        ("Mod", args.min_mod_rev, args.max_mod_rev),
    ] {
        if max > 0 && min > max {
            let message = format!("getMin{name}Rev(={min}) > getMax{name}Rev(={max})");
            return Err(Failure::bad_feature(message));
        }
    }
    options = options
        .min_create_revision(args.min_create_rev)
        .max_create_revision(args.max_create_rev)
        .min_mod_revision(args.min_mod_rev)
        .max_mod_revision(args.max_mod_rev);
    Ok((bytes(key).into(), options))
}

fn parse_sort_order(order: &str) -> Result<SortOrder, Failure> {
    match order.to_uppercase().as_str() {
        "" => Ok(SortOrder::None),
        "ASCEND" => Ok(SortOrder::Ascend),
        "DESCEND" => Ok(SortOrder::Descend),
        _ => Err(Failure::bad_feature(format!("bad sort order {order}"))),
    }
}

fn parse_sort_target(target: &str) -> Result<SortTarget, Failure> {
    match target.to_uppercase().as_str() {
        "" | "KEY" => Ok(SortTarget::Key),
        "CREATE" => Ok(SortTarget::Create),
        "MODIFY" => Ok(SortTarget::Mod),
        "VALUE" => Ok(SortTarget::Value),
        "VERSION" => Ok(SortTarget::Version),
        _ => Err(Failure::bad_feature(format!("bad sort target {target}"))),
    }
}

fn check_exclusive_flags(prefix: bool, from_key: bool) -> Outcome {
    if prefix && from_key {
        return Err(Failure::bad_args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    Ok(())
}

fn span_from_flags(end: Option<&OsString>, prefix: bool, from_key: bool) -> Result<Span, Failure> {
    match (end, prefix, from_key) {
        (Some(_), true, _) | (Some(_), _, true) => Err(Failure::bad_args(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        )),
        (Some(end), _, _) => Ok(Span::Range(bytes(end).into())),
        (None, true, _) => Ok(Span::Prefix),
        (None, _, true) => Ok(Span::FromKey),
        (None, false, false) => Ok(Span::Key),
    }
}

pub(crate) async fn put(globals: &Globals, args: &PutArgs, to: &mut Streams<'_>) -> Outcome {
    let (key, value, options) = build_put_request(args, true)?;
    if args.if_absent && args.if_mod_rev.is_some() {
        return Err(Failure::bad_args(
            "`--if-absent` and `--if-mod-rev` cannot be set at the same time, choose one",
        ));
    }
    let mod_revision = if args.if_absent { Some(0) } else { args.if_mod_rev };
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let Some(ttl) = args.ttl else {
        let response = conditional::put(client, &key, &value, options, mod_revision).await?;
        return session.printer.put(to, &response);
    };
    let lease = client.lease_grant(ttl, 0).await?;
    let response =
        conditional::put(client, &key, &value, options.lease(lease.id), mod_revision).await;
    if response.as_ref().is_err_and(|failure| failure.code == CONDITION_FAILED) {
        // A script that polls would pile up unused leases. After any other failure, the lease just expires.
        drop(client.lease_revoke(lease.id).await);
    }
    session.printer.put(to, &response?)
}

/// Turns the arguments of `put` into a request. Reads a missing value from standard input if
/// `may_read_stdin` is true.
pub(crate) fn build_put_request(
    args: &PutArgs,
    may_read_stdin: bool,
) -> Result<(Bytes, Bytes, PutOptions), Failure> {
    let Some(key) = args.words.first() else {
        return Err(missing_value_failure());
    };
    let value = match args.words.get(1) {
        Some(_) if args.ignore_value => {
            return Err(Failure::bad_args(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        Some(value) => bytes(value),
        None if args.ignore_value => Vec::new(),
        None if may_read_stdin => {
            let mut value = Vec::new();
            std::io::stdin().lock().read_to_end(&mut value).map_err(|_| missing_value_failure())?;
            if value.is_empty() {
                return Err(missing_value_failure());
            }
            value
        }
        None => return Err(missing_value_failure()),
    };
    let lease_id = number::parse_int(&args.lease, 16)
        .map_err(|why| Failure::bad_args(format!("bad lease ID ({why}), expecting ID in Hex")))?;
    if args.ttl.is_some() && (lease_id != 0 || args.ignore_lease) {
        return Err(Failure::bad_args(
            "`--ttl` grants a new lease, so `--lease` and `--ignore-lease` cannot be set",
        ));
    }
    let mut options = PutOptions::new().lease(lease_id);
    if args.prev_kv {
        options = options.prev_kv();
    }
    if args.ignore_value {
        options = options.ignore_value();
    }
    if args.ignore_lease {
        options = options.ignore_lease();
    }
    Ok((bytes(key).into(), value.into(), options))
}

fn missing_value_failure() -> Failure {
    Failure::bad_args("put command needs 1 argument and input from stdin or 2 arguments")
}

pub(crate) async fn del(globals: &Globals, args: &DelArgs, to: &mut Streams<'_>) -> Outcome {
    let (key, options) = build_del_request(args)?;
    if args.if_mod_rev.is_some() && (args.prefix || args.from_key || args.keys.len() > 1) {
        return Err(Failure::bad_args(
            "`--if-mod-rev` applies to one key: for a range, use `kvctl txn`",
        ));
    }
    warn_of_range_delete(args, to).await?;
    let session = Session::open(globals, to).await?;
    let response = conditional::delete(&session.client, &key, options, args.if_mod_rev).await?;
    session.printer.del(to, &response)
}

/// Turns the arguments of `del` into a request.
pub(crate) fn build_del_request(args: &DelArgs) -> Result<(Bytes, DeleteOptions), Failure> {
    let (Some(key), 1..=2) = (args.keys.first(), args.keys.len()) else {
        return Err(Failure::bad_args(
            "del command needs one argument as key and an optional argument as range_end",
        ));
    };
    check_exclusive_flags(args.prefix, args.from_key)?;
    let span = span_from_flags(args.keys.get(1), args.prefix, args.from_key)?;
    let mut options = DeleteOptions::new().span(span);
    if args.prev_kv {
        options = options.prev_kv();
    }
    Ok((bytes(key).into(), options))
}

/// Warns before a whole range is deleted, and waits so that the user can interrupt.
pub(crate) async fn warn_of_range_delete(args: &DelArgs, to: &mut Streams<'_>) -> Outcome {
    if let ([from, end], false) = (&args.keys[..], args.range) {
        writeln!(
            to.err,
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within \
             next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
            quote(&bytes(from)),
            quote(&bytes(end)),
        )?;
        tokio::time::sleep(RANGE_DELETE_WARNING_DELAY).await;
    }
    Ok(())
}

pub(crate) async fn compaction(
    globals: &Globals,
    args: &CompactionArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let [revision] = &args.words[..] else {
        return Err(Failure::bad_args("compaction command needs 1 argument"));
    };
    let word = revision.to_string_lossy();
    let revision = match args::parse_revision(&word) {
        Ok(revision) => revision,
        Err(_) if past::times::is_time(&word) => {
            return compact_up_to_time(globals, &word, to).await;
        }
        Err(why) => return Err(Failure::error(why)),
    };
    let session = Session::open(globals, to).await?;
    let client = if args.physical {
        session.without_default_timeout(globals)
    } else {
        session.client.clone()
    };
    let bar = progress::elapsed_time_spinner(format!("compacting up to revision {revision}"));
    client.compact(revision, args.physical).await?;
    drop(bar);
    writeln!(to.out, "compacted revision {revision}")?;
    Ok(())
}

/// Compacts up to a time, and waits until the revisions are removed. Succeeds if they already are.
async fn compact_up_to_time(globals: &Globals, time: &str, to: &mut Streams<'_>) -> Outcome {
    let session = Session::open(globals, to).await?;
    let Some(revision) = past::times::revision_to_compact(&session.client, time).await? else {
        return Ok(writeln!(to.out, "the history begins later: nothing to compact")?);
    };
    let client = session.without_default_timeout(globals);
    let what = format!("compacting up to revision {revision}");
    match progress::with_spinner(&what, client.compact(revision, true)).await {
        Ok(_) => writeln!(to.out, "compacted revision {revision}")?,
        Err(error) if error.wire() == Some(WireError::Compacted) => {
            writeln!(to.out, "revision {revision} is compacted already")?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
