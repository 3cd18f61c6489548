//! Checks whether this member may join by its version: it must support the version on which the
//! cluster has agreed.
//!
//! Source: etcd `server/etcdserver/cluster_util.go` (`isCompatibleWithCluster`).

use std::time::Duration;

use kvd_api::ETCD_VERSION;
use kvd_base::ids::MemberId;
use kvd_raft::Dialer;
use tracing::warn;

use super::remote::{self, Cluster};

/// The oldest version of a cluster that this member can join.
const OLDEST_JOINABLE_VERSION: Version = (3, 0);

/// Major and minor version.
type Version = (u64, u64);

/// This member's compatibility with the running cluster's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VersionMatch {
    /// This member supports the version.
    Compatible,
    /// This member does not support the version.
    Incompatible,
    /// No member answered, or the cluster has not agreed on a version.
    Unknown,
}

/// Asks the other members for the cluster version, and checks whether this member supports it.
pub(super) async fn compare(
    dialer: &dyn Dialer,
    cluster: &Cluster,
    own_id: MemberId,
    timeout: Duration,
) -> VersionMatch {
    let other_members = cluster.members.iter().filter(|member| member.id != own_id);
    let mut urls: Vec<String> = other_members.flat_map(|other| other.peer_urls.clone()).collect();
    // Start with the member that has already answered.
    urls.sort_by_key(|url| *url != cluster.url);
    let (downgrading, version) = tokio::join!(
        remote::first_answer(&urls, |url| remote::is_downgrading(dialer, url, timeout)),
        remote::first_answer(&urls, |url| async move {
            let version = remote::cluster_version(dialer, url, timeout).await?;
            parse(&version)
                .ok_or_else(|| format!("the peer reports an invalid cluster version {version:?}"))
        })
    );
    let (lowest, highest) = joinable_versions(ETCD_VERSION, downgrading.unwrap_or(false));
    match version {
        Ok(version) if (lowest..=highest).contains(&version) => VersionMatch::Compatible,
        Ok(version) => {
            warn!(
                remote_member_cluster_version = ?version,
                ?lowest,
                ?highest,
                "cluster version of remote member is not compatible"
            );
            VersionMatch::Incompatible
        }
        Err(failures) => {
            warn!(failures, "no member reported the cluster's version");
            VersionMatch::Unknown
        }
    }
}

/// Returns the lowest and highest cluster version that a member of `version` may join. During a downgrade,
/// the cluster must be exactly one minor version above the member.
fn joinable_versions(version: &str, is_downgrading: bool) -> (Version, Version) {
    let (major, minor) = parse(version).unwrap_or(OLDEST_JOINABLE_VERSION);
    if is_downgrading {
        ((major, minor + 1), (major, minor + 1))
    } else {
        (OLDEST_JOINABLE_VERSION, (major, minor))
    }
}

fn parse(text: &str) -> Option<Version> {
    let mut parts = text.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_joins_clusters_of_its_version_and_older_ones() {
        assert_eq!(joinable_versions("3.7.1", false), ((3, 0), (3, 7)));
        assert_eq!(joinable_versions("3.7.1", true), ((3, 8), (3, 8)));
        assert_eq!(parse("3.6.0"), Some((3, 6)));
        assert_eq!(parse("not_decided"), None);
    }
}
