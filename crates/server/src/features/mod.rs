//! Features on top of the core. No module below this folder imports them.
//!
//! A feature holds the member and its own state. The core reaches it only through
//! [`Upstream`](crate::replica::upstream::Upstream) and [`Reporter`](crate::replica::health::Reporter). The
//! part of a feature that is applied from the log is in `state/apply`, because all members must apply it
//! alike, whichever features their flags turn on.

pub mod autopilot;
pub mod backup;
pub mod migration;
pub mod v2;

use std::sync::Arc;

use crate::replica::context::MemberContext;

/// The settings of the features.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The cluster that this one follows. `None` if there is none.
    pub source: Option<migration::SourceCluster>,
    /// The continuous backup. `None` if there is none.
    pub backup: Option<backup::Settings>,
    /// Settings of autopilot.
    pub autopilot: autopilot::Settings,
}

/// A member with its features.
pub struct Features {
    /// The member.
    pub member: Arc<MemberContext>,
    /// Follows a source cluster.
    pub migration: Arc<migration::Migration>,
    /// Uploads the continuous backup.
    pub backup: Arc<backup::Backup>,
    /// Adds and removes members.
    pub autopilot: Arc<autopilot::Autopilot>,
}
