//! Fetches the quotas and rate limits for doctor to examine.

use kvd_base::amounts::counted;
use kvd_client::{Client, Code, QuotaUsage, RateLimit};

use crate::commands::limits::{limit, quota};

/// Returns the quotas, informational messages for doctor to print, and the rate limits.
pub(super) async fn fetch_quotas_and_rate_limits(
    client: &Client,
) -> (Vec<QuotaUsage>, Vec<String>, Vec<RateLimit>) {
    let (quotas, limits) =
        tokio::join!(quota::fetch_visible_quotas(client), client.rate_limit_list(true));
    let mut notes = Vec::new();
    match &quotas {
        Ok(quotas) => {
            if !quotas.is_empty() {
                let count = counted(quotas.len() as u64, "quota");
                notes.push(format!("{count}: `kvctl quota list` shows the usage"));
            }
        }
        Err(error) => notes.push(format!("quotas were not checked: {error}")),
    }
    match &limits {
        Ok(limits) => {
            notes.extend(
                limits.iter().map(|it| format!("rate limit of {}", limit::describe_limit(it))),
            );
        }
        // Only root sees rate limits, and only kvd has them.
        Err(error)
            if matches!(error.code(), Some(Code::PermissionDenied | Code::Unimplemented)) => {}
        Err(error) => notes.push(format!("rate limits were not checked: {error}")),
    }
    (quotas.unwrap_or_default(), notes, limits.unwrap_or_default())
}
