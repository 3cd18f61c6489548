//! Finds the members that are receiving a snapshot, because they are new or have fallen far behind.

use kvd_client::Client;
use serde::Deserialize;

/// The response of `/v1/members`.
#[derive(Deserialize)]
struct MemberListResponse {
    members: Vec<MemberListEntry>,
}

#[derive(Deserialize)]
struct MemberListEntry {
    id: String,
    received_percent: Option<u32>,
}

/// A member, and the percentage of the snapshot that it has received.
pub(crate) struct SnapshotProgress {
    pub(crate) id: u64,
    pub(crate) percent: u32,
}

impl std::fmt::Display for SnapshotProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let SnapshotProgress { id, percent } = self;
        write!(f, "member {id:x} receives the store: {percent} %")
    }
}

/// Returns the members that are receiving a snapshot. etcd does not report them.
pub(crate) async fn fetch_snapshot_progress(client: &Client) -> Vec<SnapshotProgress> {
    match client.user_page("/v1/members").await {
        Ok((_, body)) => parse_snapshot_progress(&body),
        Err(_) => Vec::new(),
    }
}

fn parse_snapshot_progress(body: &[u8]) -> Vec<SnapshotProgress> {
    serde_json::from_slice(body)
        .map(|page: MemberListResponse| page.members)
        .unwrap_or_default()
        .into_iter()
        .filter_map(|member| {
            Some(SnapshotProgress {
                id: u64::from_str_radix(&member.id, 16).ok()?,
                percent: member.received_percent?,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_receive_the_store_are_named_with_their_part() {
        let body = r#"{"members":[{"id":"a1","name":"m0"},{"id":"b2","received_percent":43}]}"#;
        let lines: Vec<String> = parse_snapshot_progress(body.as_bytes())
            .iter()
            .map(SnapshotProgress::to_string)
            .collect();
        assert_eq!(lines, ["member b2 receives the store: 43 %"]);
        assert!(parse_snapshot_progress(b"404 page not found").is_empty());
    }
}
