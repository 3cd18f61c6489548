//! Finds a client that takes most of the load.
//!
//! The only client of a cluster always has all of its load. So a large share is a finding only at a high
//! rate, and a note at a lower one.

use std::time::Duration;

use kvd_api::escape::shell_word;
use kvd_client::Client;

use super::Finding;
use crate::commands::daily::limit::operator_caveat;
use crate::commands::daily::size;
use crate::commands::load::{Load, LoadRow};
use crate::commands::roster::Contact;

/// Time for which the members count.
const MEASURED: Duration = Duration::from_secs(1);
/// Share of the load above which a client takes most of it.
const MOST: f64 = 0.6;
/// Calls or bytes in a second above which that is a finding.
const FLOOD: (f64, f64) = (500.0, (4 << 20) as f64);
/// The same for a note.
const BUSY: (f64, f64) = (20.0, (256 << 10) as f64);

pub(super) async fn measure(client: &Client, contacts: &[Contact]) -> Load {
    // The first question begins the count.
    Load::of(client, contacts).await;
    tokio::time::sleep(MEASURED).await;
    Load::of(client, contacts).await
}

pub(super) fn of_load(load: &Load, findings: &mut Vec<Finding>, notes: &mut Vec<String>) {
    let exceeds = |row: &LoadRow, (calls, bytes)| row.calls() > calls || row.bytes > bytes;
    let dominant = |rows: &[LoadRow]| {
        let mut largest = rows.iter().take_while(|row| row.share > MOST);
        largest
            .find(|row| !row.name.is_empty() && exceeds(row, BUSY))
            .cloned()
    };
    let (user, address) = (dominant(&load.users), dominant(&load.addresses));
    // Many clients share the user root, and so does the operator.
    let (flag, caveat) = match (&user, &address) {
        (Some(user), _) if user.name != "root" || address.is_none() => (
            format!("--user={}", shell_word(&user.name)),
            operator_caveat(&user.name, ""),
        ),
        (_, Some(address)) => (
            format!("--address={}", address.name),
            operator_caveat("", &address.name),
        ),
        (_, None) => return,
    };
    let caveat = caveat.map_or_else(String::new, |it| {
        format!(" {it} So stop the client itself if you can.")
    });
    let (client, row) = match (user, address) {
        (Some(user), Some(address)) => {
            (format!("the user {} at {}", user.name, address.name), user)
        }
        (Some(user), None) => (format!("the user {}", user.name), user),
        (None, Some(address)) => (format!("the client {}", address.name), address),
        (None, None) => return,
    };
    let prefix = dominant(&load.prefixes).map(|prefix| format!(", mostly for {}", prefix.name));
    let problem = format!(
        "{client} takes {:.0} % of the load: {:.0} calls and {} a second{}",
        row.share * 100.0,
        row.calls(),
        size(row.bytes as u64),
        prefix.unwrap_or_default()
    );
    match exceeds(&row, FLOOD) {
        true => findings.push(Finding {
            problem,
            remedy: format!(
                "`kvctl top --once` shows the other clients. If this load is not expected, slow the client \
                 down with `kvctl limit set {flag} --requests=100 --bytes=1MB`. `kvctl limit delete {flag}` \
                 undoes that.{caveat}"
            ),
        }),
        false => notes.push(problem),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_share_is_a_finding_at_a_high_rate_and_a_note_at_a_lower_one() {
        for (share, reads, expected) in [
            (0.9, 5000.0, (1, 0)),
            (0.9, 50.0, (0, 1)),
            (0.9, 5.0, (0, 0)),
            (0.4, 5000.0, (0, 0)),
        ] {
            let row = LoadRow {
                name: "10.0.0.7".to_owned(),
                reads,
                share,
                ..LoadRow::default()
            };
            let load = Load {
                addresses: vec![row],
                ..Load::default()
            };
            let (mut findings, mut notes) = (Vec::new(), Vec::new());
            of_load(&load, &mut findings, &mut notes);
            assert_eq!((findings.len(), notes.len()), expected, "{share} {reads}");
        }
    }
}
