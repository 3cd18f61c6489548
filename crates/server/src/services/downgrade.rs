//! etcd's Downgrade RPC: validates the target version, and starts or cancels the downgrade.
//!
//! Source: etcd `server/etcdserver/v3_server.go`, `server/etcdserver/version/version.go`.

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::downgrade_request::DowngradeAction;
use kvd_api::pb::etcdserverpb::{DowngradeRequest, DowngradeResponse};
use kvd_api::pb::kvdcommandpb::DowngradeInfoSet;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_member::replica::context::MemberContext;
use kvd_mvcc::Store;
use kvd_state::apply;

use super::call::Call;
use crate::error::Result;

/// A version without its patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    major: u64,
    minor: u64,
}

impl Version {
    /// Reads `X.Y` or `X.Y.Z`. A semantic version may have a suffix.
    fn parse(text: &str) -> Option<Version> {
        let numbers = text.split(['-', '+']).next()?;
        let mut parts = numbers.split('.');
        let major = parse_number(parts.next()?)?;
        let minor = parse_number(parts.next()?)?;
        match parts.next() {
            Some(patch) if patch.parse::<u64>().is_err() => return None,
            // Only a version with three numbers may have a suffix.
            None if numbers.len() != text.len() => return None,
            _ => {}
        }
        parts.next().is_none().then_some(Version { major, minor })
    }
}

fn parse_number(part: &str) -> Option<u64> {
    let is_number = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| part.parse::<u64>().ok()).flatten()
}

pub(crate) async fn downgrade(call: Call, request: DowngradeRequest) -> Result<DowngradeResponse> {
    let member = &call.member;
    // Respond with the version from before the downgrade, because etcd changes it only some seconds later.
    let before = cluster_version(&member.store);
    let mut revision = None;
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => {
            validate(member, &request.version).await?;
        }
        Ok(DowngradeAction::Enable) => {
            let Version { major, minor } = validate(member, &request.version)
                .await
                .inspect_err(|error| tracing::warn!(%error, "reject downgrade request"))?;
            revision = Some(set(member, true, format!("{major}.{minor}.0")).await?);
        }
        Ok(DowngradeAction::Cancel) => {
            member.read_barrier().await?;
            if apply::downgrade(&member.store)?.enabled {
                revision = Some(set(member, false, String::new()).await?);
            } else {
                // etcd reports success even if no downgrade was in progress.
                let error = WireError::NoInflightDowngrade.message();
                tracing::warn!(error, "failed to cancel downgrade");
            }
        }
        Err(_) => return Err(WireError::UnknownMethod.into()),
    }
    let Version { major, minor } = before?;
    Ok(DowngradeResponse {
        header: Some(member.header(revision.unwrap_or_else(|| member.store.current_revision()))),
        version: format!("{major}.{minor}"),
    })
}

/// Checks that `target` is one minor version below the cluster's, and that no downgrade is in progress.
async fn validate(member: &MemberContext, target: &str) -> Result<Version> {
    let target = Version::parse(target).ok_or(WireError::WrongDowngradeTargetVersionFormat)?;
    cluster_version(&member.store)?;
    // Another member may have just started a downgrade.
    member.read_barrier().await?;
    let current = cluster_version(&member.store)?;
    let allowed = current.minor.checked_sub(1).map(|minor| Version { major: current.major, minor });
    if allowed != Some(target) {
        return Err(WireError::InvalidDowngradeTargetVersion.into());
    }
    if apply::downgrade(&member.store)?.enabled {
        return Err(WireError::DowngradeInProcess.into());
    }
    Ok(target)
}

fn cluster_version(store: &Store) -> Result<Version> {
    let version = apply::cluster_version(store).and_then(|version| Version::parse(&version));
    Ok(version.ok_or(WireError::ClusterVersionUnavailable)?)
}

/// Replicates the start or cancellation of a downgrade. Returns the store's revision.
async fn set(member: &MemberContext, enabled: bool, version: String) -> Result<i64> {
    let request = DowngradeInfoSet { enabled, version };
    let reply = member.propose(Request::DowngradeInfoSet(request)).await?;
    Ok(reply.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_etcd_reads_them() {
        let version = |major, minor| Some(Version { major, minor });
        assert_eq!(Version::parse("3.6"), version(3, 6));
        assert_eq!(Version::parse("3.6.11"), version(3, 6));
        assert_eq!(Version::parse("3.6.0-rc.1"), version(3, 6));
        for wrong in ["", "3", "3.", "3.x", "v3.6", "3.6.1.2", "3.-6", "3.6.x", "+3.6"] {
            assert_eq!(Version::parse(wrong), None, "{wrong}");
        }
    }
}
