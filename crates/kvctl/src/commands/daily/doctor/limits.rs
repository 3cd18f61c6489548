//! Finds quotas that are nearly full, and tells of the other quotas and of rate limits.

use kvd_api::escape::shell_word;
use kvd_api::quota::{Level, Resource};
use kvd_client::{Client, Code, QuotaUsage, RateLimit};

use super::Finding;
use crate::commands::daily::{counted, key_text, limit, quota};

/// Usage in percent from which a quota is a finding.
const NEARLY_FULL: u64 = 90;

/// Returns findings, notes and the rate limits.
pub(super) async fn examine(client: &Client) -> (Vec<Finding>, Vec<String>, Vec<RateLimit>) {
    let (quotas, limits) = tokio::join!(quota::visible(client), client.rate_limit_list(true));
    let (mut findings, mut notes) = (Vec::new(), Vec::new());
    match quotas {
        Ok(quotas) => {
            findings.extend(quotas.iter().filter_map(of_quota));
            if !quotas.is_empty() {
                let count = counted(quotas.len() as u64, "quota");
                notes.push(format!("{count}: `kvctl quota list` shows the usage"));
            }
        }
        Err(error) => notes.push(format!("quotas were not checked: {error}")),
    }
    match &limits {
        Ok(limits) => {
            let note = |it| format!("rate limit of {}", limit::describe(it));
            notes.extend(limits.iter().map(note));
        }
        // Only root sees rate limits, and only kvd has them.
        Err(error)
            if matches!(
                error.code(),
                Some(Code::PermissionDenied | Code::Unimplemented)
            ) => {}
        Err(error) => notes.push(format!("rate limits were not checked: {error}")),
    }
    (findings, notes, limits.unwrap_or_default())
}

fn of_quota(quota: &QuotaUsage) -> Option<Finding> {
    let levels = quota.levels();
    // A limit of 0 forbids keys on purpose.
    let is_tight = |level: &Level| level.used > 0 && level.percent() >= NEARLY_FULL;
    let tight = levels.iter().find(|level| is_tight(level))?;
    let prefix = shell_word(quota.prefix());
    let mut raise = "kvctl quota set".to_owned();
    for level in &levels {
        let flag = match level.resource {
            Resource::Bytes => "bytes",
            Resource::Keys => "keys",
            Resource::History => "history-bytes",
        };
        let limit = match is_tight(level) {
            true => level.limit.max(level.used).saturating_mul(2),
            false => level.limit,
        };
        raise.push_str(&format!(" --{flag}={limit}"));
    }
    let effect = match quota.is_warn_only() {
        true => {
            raise.push_str(" --warn-only");
            "it only warns"
        }
        false => "writes are refused at the limit",
    };
    let free = match tight.resource {
        Resource::History => "Run `kvctl compaction now` and compact by time (kvd \
            --auto-compaction-mode=periodic --auto-compaction-retention=5m)"
            .to_owned(),
        Resource::Bytes | Resource::Keys => {
            format!("Delete keys (`kvctl tree --by=size -- {prefix}` shows the largest)")
        }
    };
    Some(Finding {
        problem: format!(
            "the quota of {} has {tight}; {effect}",
            key_text(quota.prefix())
        ),
        remedy: format!("{free}, or raise the quota: `{raise} -- {prefix}`."),
    })
}
