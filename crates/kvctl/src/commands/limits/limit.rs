//! limit set, limit list, limit delete.

use kvd_base::amounts::counted;
use kvd_base::escape::shell_word;
use kvd_base::go;
use kvd_client::{Client, Code, RateLimit};
use kvd_health::operator_caveat;
use serde_json::json;

use super::quota::explain_unsupported_limits;
use crate::args::{Globals, LimitCommand, LimitTargetArgs};
use crate::commands::Session;
use crate::commands::output::{key_excerpt, notify, wants_json};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn limit(
    globals: &Globals,
    command: &LimitCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let json = wants_json(globals)?;
    let limits = match command {
        LimitCommand::Set(args) => {
            let requests = args.requests;
            let bytes = args.bytes;
            let limit = RateLimit { requests, bytes, ..limit_for_client(&args.limited)? };
            if requests.or(bytes).is_none() {
                return Err(Failure::bad_args("specify a rate with --requests or --bytes"));
            }
            let client = Session::open(globals, to).await?.client;
            let limit = client.rate_limit_set(limit).await.map_err(explain_unsupported_limits)?;
            if let Some(warning) = operator_lockout_warning(globals, &client, &limit).await {
                notify(to, &warning)?;
            }
            vec![limit]
        }
        LimitCommand::List(_) => {
            let client = Session::open(globals, to).await?.client;
            client.rate_limit_list(false).await.map_err(explain_unsupported_limits)?
        }
        LimitCommand::Delete(args) => {
            let limit = limit_for_client(args)?;
            let name = limited_client_name(&limit);
            let client = Session::open(globals, to).await?.client;
            return if client.rate_limit_delete(limit).await.map_err(explain_unsupported_limits)? {
                notify(to, &format!("deleted the rate limit of {name}"))
            } else {
                Err(Failure::error(format!("{name} has no rate limit: see `kvctl limit list`")))
            };
        }
    };
    for limit in &limits {
        if json {
            let RateLimit { user, address, requests, bytes } = limit;
            let mut line = json!({ "requests": requests, "bytes": bytes });
            if user.is_empty() {
                line["address"] = json!(address);
            } else {
                line["user"] = json!(user);
            }
            writeln!(to.out, "{line}")?;
        } else {
            writeln!(to.out, "{}", describe_limit(limit))?
        }
    }
    if limits.is_empty() { notify(to, "no rate limits") } else { Ok(()) }
}

/// Returns a warning if the limit that was just set may apply to the operator.
async fn operator_lockout_warning(
    globals: &Globals,
    client: &Client,
    limit: &RateLimit,
) -> Option<String> {
    let login = globals.user().and_then(|user| user.split(':').next());
    // Send a test request to see whether the limit blocks us. Only the server knows which address and
    // certificate name it sees for this client.
    let is_refused = async {
        let response = client.member_list(false).await;
        response.is_err_and(|error| error.code() == Some(Code::ResourceExhausted))
    };
    let effect = if blocks_all_requests(limit) && is_refused.await {
        "This limit blocks your own requests."
    } else if login == Some(limit.user.as_str()) {
        "This limit also applies to you."
    } else {
        operator_caveat(&limit.user, &limit.address)?
    };
    let flag = if limit.user.is_empty() {
        format!("--address={}", limit.address)
    } else {
        format!("--user={}", shell_word(&limit.user))
    };
    Some(format!(
        "Warning: {effect} `kvctl limit delete {flag}` is never rate-limited, and removes the \
        limit."
    ))
}

/// Returns true if a rate of 0 blocks all of the client's requests.
pub(crate) fn blocks_all_requests(limit: &RateLimit) -> bool {
    [limit.requests, limit.bytes].contains(&Some(0))
}

/// Returns a `RateLimit` for the user or address that `--user` or `--address` names. Its rates are unset.
fn limit_for_client(args: &LimitTargetArgs) -> Result<RateLimit, Failure> {
    if args.limited_user.is_some() == args.address.is_some() {
        return Err(Failure::bad_args(
            "specify the client with either --user or --address, after the subcommand; a --user before \
             `limit` is your login",
        ));
    }
    Ok(RateLimit {
        user: args.limited_user.clone().unwrap_or_default(),
        address: args.address.clone().unwrap_or_default(),
        ..RateLimit::default()
    })
}

fn limited_client_name(limit: &RateLimit) -> String {
    if limit.user.is_empty() {
        format!("address {}", key_excerpt(limit.address.as_bytes()))
    } else {
        format!("user {}", key_excerpt(limit.user.as_bytes()))
    }
}

/// Formats a rate limit, for example as `user batch: 100 requests and 5.0 MB a second`.
pub(crate) fn describe_limit(limit: &RateLimit) -> String {
    let requests = limit.requests.map(|rate| counted(rate, "request"));
    let rates: Vec<String> = requests.into_iter().chain(limit.bytes.map(go::size)).collect();
    let note = if blocks_all_requests(limit) { " (shut out)" } else { "" };
    format!("{}: {} a second{note}", limited_client_name(limit), rates.join(" and "))
}
