//! Features on top of [`kvd_member`]. The two largest are crates: [`kvd_migration`] and [`kvd_archiver`].
//!
//! A feature holds the member and its own state. The core reaches it only through
//! [`Upstream`](kvd_member::replica::upstream::Upstream) and
//! [`Reporter`](kvd_member::replica::health::Reporter). The part of a feature that is applied from the log is
//! in `state/apply`, because all members must apply it alike, whichever features their flags turn on.

pub mod autopilot;
pub mod v2;

use std::sync::Arc;

use kvd_member::replica::context::MemberContext;

/// The settings of the features.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The cluster that this one follows. `None` if there is none.
    pub source: Option<kvd_migration::SourceCluster>,
    /// The continuous backup. `None` if there is none.
    pub backup: Option<kvd_archiver::Settings>,
    /// Settings of autopilot.
    pub autopilot: autopilot::Settings,
}

/// A member with its features.
pub struct Features {
    /// The member.
    pub member: Arc<MemberContext>,
    /// Follows a source cluster.
    pub migration: Arc<kvd_migration::Migration>,
    /// Uploads the continuous backup.
    pub backup: Arc<kvd_archiver::Backup>,
    /// Adds and removes members.
    pub autopilot: Arc<autopilot::Autopilot>,
}
