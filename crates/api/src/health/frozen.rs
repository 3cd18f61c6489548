//! **Frozen texts: do not reword them.** Programs of this and the last release recognise these sentences.
//!
//! `kvctl doctor` reads a [`ConditionsReport`](super::ConditionsReport) from a member that its peers do not
//! reach, and that report has no `fault` or `peer_urls`. Only this module recovers them from the text.

use super::{Condition, Fault};

/// The remedy for members that reach each other, but cannot establish TLS connections.
pub const PEER_TLS_REMEDY: &str = "Correct the peer certificates or the peer TLS settings: \
    `kvd --check-config` verifies a member's certificate, and every member needs its peer certificate and \
    CA before any peer URL becomes https. Members reload changed files. Avoid restarts that the fix does \
    not require, because only established connections work.";
/// The remedy for a member whose stored peer URLs have another scheme than its settings.
pub const PEER_SCHEME_REMEDY: &str = "Changed settings do not update the stored peer URLs. Restart the \
    member with its previous peer URLs and peer TLS settings, which loses no data. Only `kvctl member \
    update` changes a stored URL. If you meant to create a new cluster, give it empty data directories, \
    or on Kubernetes another namespace.";
/// The error text of a backup verification that ran out of memory. Callers look for this text to tell that
/// failure from a problem with the backup storage.
pub const VERIFICATION_OOM_MESSAGE: &str = "a backup verification does not fit into --memory-limit";
/// The remedy for a link that loses packets or contact.
pub const UNRELIABLE_LINK_REMEDY: &str = "Check the network between these members for packet loss or a \
    saturated link, for example with `ping` and `mtr`.";

impl Condition {
    /// Returns the kind of fault, even if the report has omitted that field.
    pub fn reported_fault(&self) -> Fault {
        match (self.fault(), self.remedy.as_str()) {
            (Fault::Unspecified, PEER_TLS_REMEDY) => Fault::PeerTls,
            (Fault::Unspecified, PEER_SCHEME_REMEDY) => Fault::PeerScheme,
            (Fault::Unspecified, UNRELIABLE_LINK_REMEDY) => Fault::UnreliableLink,
            (fault, _) => fault,
        }
    }

    /// Returns true if the condition says that TLS connections to the peer URL `url` fail.
    pub fn reports_tls_failure_at(&self, url: &str) -> bool {
        if self.reported_fault() != Fault::PeerTls {
            return false;
        }
        if self.peer_urls.is_empty() {
            return self.cause.split(' ').any(|word| word == url);
        }
        self.peer_urls.iter().any(|failing| failing == url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_are_those_that_released_versions_match() {
        let texts =
            [PEER_TLS_REMEDY, PEER_SCHEME_REMEDY, VERIFICATION_OOM_MESSAGE, UNRELIABLE_LINK_REMEDY];
        let quoted = texts.map(|text| format!("\"{text}\"\n")).concat();
        assert_eq!(quoted, include_str!("frozen.txt"), "these texts are frozen: undo the change");
    }
}
