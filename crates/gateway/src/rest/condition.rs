//! Reads `If-Match` and `If-None-Match`, and translates them into the comparisons of a transaction.
//!
//! The ETag of a key is its mod revision. A proxy that compresses turns `"2"` into `W/"2"` or `"2-gzip"`.
//! Both still identify one revision exactly, so they also satisfy `If-Match`, which HTTP reserves for strong
//! tags.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::problem::{Result, bad_value};

/// Returns the `ETag` of a key.
pub(super) fn etag(mod_revision: i64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{mod_revision}\""))
        .expect("digits in quotes are a header value")
}

/// The parsed value of `If-Match` or `If-None-Match`.
enum EntityTags {
    /// Any key that exists.
    Any,
    /// A key with one of these mod revisions, which are sorted and above 0. Tags that kvd never issues are
    /// left out, because they match no key.
    Revisions(Vec<i64>),
}

impl EntityTags {
    fn read(headers: &HeaderMap, name: HeaderName) -> Result<Option<EntityTags>> {
        let header_values =
            Vec::from_iter(headers.get_all(&name).iter().map(HeaderValue::as_bytes));
        if header_values.is_empty() {
            return Ok(None);
        }
        let value = header_values.join(&b',');
        if value == b"*" {
            return Ok(Some(EntityTags::Any));
        }
        let text = String::from_utf8_lossy(&value);
        let tags = split_list(&text);
        let mut revisions = Vec::from_iter(tags.iter().copied().filter_map(parse_tag));
        let is_malformed = revisions.is_empty() && !tags.iter().copied().all(is_quoted);
        if is_malformed || tags.contains(&"*") {
            let expected =
                "one or more ETags in quotes, or * (to create a key, send If-None-Match: *)";
            return Err(bad_value(name.as_str(), &value, expected));
        }
        revisions.sort_unstable();
        Ok(Some(EntityTags::Revisions(revisions)))
    }

    fn matches(&self, mod_revision: i64) -> bool {
        match self {
            EntityTags::Any => true,
            EntityTags::Revisions(revisions) => revisions.binary_search(&mod_revision).is_ok(),
        }
    }
}

/// Splits a list of ETags, and strips the `W/` prefix of weak tags. A comma inside quotes is part of its tag.
fn split_list(list: &str) -> Vec<&str> {
    let mut is_in_quotes = false;
    let elements = list.split(|character| {
        is_in_quotes ^= character == '"';
        character == ',' && !is_in_quotes
    });
    elements
        .map(str::trim)
        .filter(|element| !element.is_empty())
        .map(|element| element.trim_start_matches("W/"))
        .collect()
}

fn is_quoted(tag: &str) -> bool {
    tag.strip_prefix('"').is_some_and(|rest| rest.ends_with('"'))
}

/// Parses an ETag such as `"7"` or `"7-gzip"` into its mod revision. Returns `None` for any other format.
fn parse_tag(tag: &str) -> Option<i64> {
    // The quotes are optional, because they are easily lost in a shell command.
    let tag = tag.trim_matches('"');
    let digits = match tag.split_once('-') {
        Some((digits, "gzip" | "br" | "zstd")) => digits,
        _ => tag,
    };
    let revision: i64 = digits.parse().ok()?;
    // Tags are compared as text, so "07" is not "7".
    (revision > 0 && revision.to_string() == digits).then_some(revision)
}

/// A request's preconditions, from `If-Match` and `If-None-Match`.
pub(super) struct Condition {
    if_match: Option<EntityTags>,
    if_none_match: Option<EntityTags>,
}

impl Condition {
    pub(super) fn read(headers: &HeaderMap) -> Result<Condition> {
        Ok(Condition {
            if_match: EntityTags::read(headers, header::IF_MATCH)?,
            if_none_match: EntityTags::read(headers, header::IF_NONE_MATCH)?,
        })
    }

    pub(super) fn is_set(&self) -> bool {
        self.if_match.is_some() || self.if_none_match.is_some()
    }

    pub(super) fn passes_if_match(&self, mod_revision: i64) -> bool {
        (self.if_match.as_ref()).is_none_or(|tags| tags.matches(mod_revision))
    }

    pub(super) fn passes_if_none_match(&self, mod_revision: i64) -> bool {
        (self.if_none_match.as_ref()).is_none_or(|tags| !tags.matches(mod_revision))
    }

    /// Returns true if a read with `?wait` should block, given the key's `mod_revision` (`None` if the key
    /// does not exist). Returns false if the request's ETags show that the client's copy is already outdated.
    pub(super) fn allows_wait(&self, mod_revision: Option<i64>) -> bool {
        self.if_match
            .iter()
            .chain(&self.if_none_match)
            .all(|tags| mod_revision.is_some_and(|revision| tags.matches(revision)))
    }

    /// Returns a transaction that runs `operation` if `key` meets the condition, and otherwise nothing.
    pub(super) fn to_transaction(&self, key: &Bytes, operation: RequestOp) -> TxnRequest {
        use CompareResult::{Equal, NotEqual};
        let mut txn = TxnRequest::default();
        // A key that does not exist has the mod revision 0.
        match &self.if_match {
            None => {}
            Some(EntityTags::Any) => txn.compare.push(mod_revision_condition(key, NotEqual, 0)),
            Some(EntityTags::Revisions(only)) if only.len() == 1 => {
                txn.compare.push(mod_revision_condition(key, Equal, only[0]));
            }
            Some(EntityTags::Revisions(revisions)) => {
                // Transactions have no OR. Test that the key has none of the revisions, and run the operation
                // in the failure branch.
                let allowed_revisions =
                    revisions.iter().filter(|it| self.passes_if_none_match(**it));
                txn.compare = allowed_revisions
                    .map(|it| mod_revision_condition(key, NotEqual, *it))
                    .collect();
                txn.failure.push(operation);
                return txn;
            }
        }
        match &self.if_none_match {
            None => {}
            Some(EntityTags::Any) => txn.compare.push(mod_revision_condition(key, Equal, 0)),
            Some(EntityTags::Revisions(revisions)) => {
                txn.compare
                    .extend(revisions.iter().map(|it| mod_revision_condition(key, NotEqual, *it)));
            }
        }
        txn.success.push(operation);
        txn
    }
}

fn mod_revision_condition(key: &Bytes, result: CompareResult, mod_revision: i64) -> Compare {
    Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    }
}
