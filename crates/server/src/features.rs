//! Features on top of [`kvd_member`]. The two largest are crates: [`kvd_migration`] and [`kvd_archiver`].
//!
//! A feature holds the member and its own state. The member calls it only through
//! [`Upstream`](kvd_member::replica::upstream::Upstream) and
//! [`Reporter`](kvd_member::replica::health::Reporter). A feature's log commands are applied in
//! `state/apply`, because all members must apply them identically, whichever features their flags turn on.

pub mod autopilot;
pub mod v2;

use std::sync::Arc;

use kvd_member::replica::context::MemberContext;

#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The source cluster of a migration (`--follow`), if any.
    pub source: Option<kvd_migration::SourceCluster>,
    /// `None` if continuous backup is off.
    pub backup: Option<kvd_archiver::Settings>,
    pub autopilot: autopilot::Settings,
}

/// A member with its features. Every feature is present, even if its flags leave it idle.
pub struct Features {
    pub member: Arc<MemberContext>,
    /// Copies data from another cluster during a migration (`--follow`).
    pub migration: Arc<kvd_migration::Migration>,
    /// Uploads the continuous backup.
    pub backup: Arc<kvd_archiver::Backup>,
    /// Adds and removes members.
    pub autopilot: Arc<autopilot::Autopilot>,
}
