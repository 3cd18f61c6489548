//! Tells links that fail because of TLS from those that fail because of the network.

use kvd_api::health::{Condition, PEER_SCHEME_REMEDY, PEER_TLS_REMEDY};

use crate::MemberView;

/// The remedy of a finding that only follows from a failure of TLS.
pub(crate) const FIX_TLS_FIRST: &str =
    "Fix the failing TLS connections between the members, and then check again.";
/// The remedy of an outage while a member's settings contradict its stored peer URLs.
pub(crate) const FIX_SCHEME_FIRST: &str =
    "Correct the scheme of the peer URLs, and then check again.";

/// Returns true if the condition says that TLS connections to a peer fail.
pub(crate) fn is_failure(condition: &Condition) -> bool {
    condition.remedy == PEER_TLS_REMEDY
}

/// Returns true if the condition says that a member's settings and stored peer URLs disagree about TLS.
pub(crate) fn is_scheme_mismatch(condition: &Condition) -> bool {
    condition.remedy == PEER_SCHEME_REMEDY
}

/// Returns true if `caller` reports that its TLS connections to `target` fail.
pub(crate) fn fails(caller: &MemberView, target: &MemberView) -> bool {
    (caller.conditions().iter())
        .filter(|condition| is_failure(condition))
        .flat_map(|condition| condition.cause.split(' '))
        .any(|word| target.member.peer_ur_ls.iter().any(|url| url == word))
}
