//! Finds what an operator may have overlooked, although it breaks nothing in the cluster itself.

use std::net::IpAddr;
use std::time::Duration;

use kvd_base::amounts::counted;
use kvd_base::clock::CLOCK_SKEW_SECONDS_MAX;
use kvd_base::urls::Url;

use crate::{ClusterView, Finding, MemberView, differences};

/// Time after its start for which a learner is taken to be part of ongoing maintenance.
const PROMOTION_WAIT: Duration = Duration::from_secs(30);

/// Finds a learner that has caught up, and whose vote would let the cluster survive one more failure.
pub(crate) fn forgotten_learner(view: &ClusterView) -> Option<Finding> {
    let voters = view.members.iter().filter(|it| !it.member.is_learner).count();
    let has_autopilot =
        view.members.iter().filter_map(MemberView::observations).any(|it| it.has_autopilot);
    if voters % 2 == 1 || has_autopilot || !view.has_quorum {
        return None;
    }
    let learner = view.members.iter().find(|it| {
        it.member.is_learner
            && differences::has_caught_up(it, &view.members)
            && it.observations().is_some_and(|it| it.uptime_seconds >= PROMOTION_WAIT.as_secs())
    })?;
    Some(Finding::new(
        format!(
            "member {} has caught up, but remains a learner, so the cluster tolerates one failure \
             fewer than it could",
            learner.name()
        ),
        format!("Give it a vote with `kvctl member promote {:x}`.", learner.member.id),
    ))
}

/// Describes a member that advertises its own machine to clients, but not to peers. Sidecars do this on
/// purpose, so it is only a note.
pub(crate) fn local_client_url(viewed: &MemberView) -> Option<String> {
    let member = &viewed.member;
    let url = member.client_ur_ls.iter().find(|url| is_local(url))?;
    (!member.peer_ur_ls.iter().any(|url| is_local(url) || url.starts_with("unix"))).then(|| {
        format!(
            "{} advertises {} to clients, so clients that discover the members connect to their own \
             machine. Unless they run beside it, correct its --advertise-client-urls",
            viewed.name(),
            kvd_base::escape::line(url)
        )
    })
}

fn is_local(url: &str) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    let Some((host, _)) = url.host_and_port() else { return false };
    host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified())
}

/// Describes revisions that are dated ahead of every member's clock. No remedy exists, so it is only a note.
pub(crate) fn future_revisions(view: &ClusterView) -> Option<String> {
    let newest =
        view.members.iter().filter_map(|it| it.observations()?.newest_revision_time).max()?;
    let clock_ms =
        view.members.iter().filter_map(|it| it.inspection.timing).map(|it| it.clock_ms).max()?;
    let ahead = newest.saturating_sub((clock_ms / 1000).cast_signed());
    let distance = match ahead.unsigned_abs() {
        seconds @ ..120 => counted(seconds, "second"),
        seconds @ ..7200 => counted(seconds / 60, "minute"),
        seconds @ ..172_800 => counted((seconds + 1800) / 3600, "hour"),
        seconds => counted(seconds / 86_400, "day"),
    };
    (ahead > CLOCK_SKEW_SECONDS_MAX).then(|| {
        format!(
            "the newest revisions are dated {distance} in the future, because a member's clock was or is wrong. \
             Until that time has passed, specify revisions instead of times when you undo or restore"
        )
    })
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::StatusResponse;
    use kvd_api::pb::kvdpb::{Inspection, Observations, Timing};

    use super::*;

    fn cluster(members: usize, observations: Observations) -> ClusterView {
        let inspection = Inspection {
            status: Some(StatusResponse { leader: 1, ..StatusResponse::default() }),
            timing: Some(Timing { clock_ms: 1_000_000, ..Timing::default() }),
            observations: Some(observations),
            ..Inspection::default()
        };
        let members = vec![MemberView::answering("m", inspection); members];
        ClusterView { members, has_quorum: true, ..ClusterView::default() }
    }

    #[test]
    fn a_learner_is_forgotten_only_if_its_vote_is_missing_and_nobody_is_about_to_give_it() {
        for (members, uptime_seconds, has_autopilot, is_forgotten) in [
            (3, 60, false, true),
            (3, 5, false, false),
            (3, 60, true, false),
            (4, 60, false, false),
        ] {
            let observations =
                Observations { uptime_seconds, has_autopilot, ..Observations::default() };
            let mut view = cluster(members, observations);
            view.members[0].member.is_learner = true;
            assert_eq!(forgotten_learner(&view).is_some(), is_forgotten);
        }
    }

    #[test]
    fn a_local_client_url_is_noted_only_beside_a_remote_peer_url() {
        for (client_url, peer_url, is_noted) in [
            ("http://localhost:2379", "http://a:2380", true),
            ("https://[::1]:2379", "http://a:2380", true),
            ("http://0.0.0.0:2379", "http://a:2380", true),
            ("http://localhost:2379", "http://127.0.0.1:2380", false),
            ("http://a:2379", "http://a:2380", false),
        ] {
            let mut viewed = MemberView::answering("m", Inspection::default());
            viewed.member.client_ur_ls = vec![client_url.to_owned()];
            viewed.member.peer_ur_ls = vec![peer_url.to_owned()];
            assert_eq!(local_client_url(&viewed).is_some(), is_noted, "{client_url}");
        }
    }

    #[test]
    fn revisions_in_the_future_are_noted_but_a_small_skew_is_not() {
        let note = |time| {
            let newest_revision_time = Some(time);
            future_revisions(&cluster(
                1,
                Observations { newest_revision_time, ..Default::default() },
            ))
        };
        assert_eq!(note(1005), None);
        assert!(note(1000 + 8 * 3600).is_some_and(|it| it.contains("dated 8 hours in the future")));
    }
}
