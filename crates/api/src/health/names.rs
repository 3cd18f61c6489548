//! The names of the health conditions, and of the checks before a cutover.
//!
//! Metrics, alerts and links to runbooks contain these names, so they never change. A
//! [`Condition`](super::Condition) stores its name as text, because a newer member may report a name that is
//! missing here.

/// The name of a check whose result is a [`Condition`](super::Condition).
pub trait CheckName: Copy {
    /// Returns the name as it appears in messages, metrics and JSON.
    fn as_str(self) -> &'static str;
}

macro_rules! names {
    ($(#[$doc:meta])* $table:ident { $($variant:ident => $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $table {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl $table {
            /// All names, in the order of the table.
            pub const ALL: &'static [$table] = &[$($table::$variant,)*];
        }

        impl CheckName for $table {
            fn as_str(self) -> &'static str {
                match self {
                    $($table::$variant => $name,)*
                }
            }
        }
    };
}

names! {
    /// A health condition of a member. Each has a section in `docs/runbooks.md`, and fires an alert while it
    /// is bad.
    ConditionName {
        Alarms => "alarms",
        AuditLog => "audit_log",
        AutopilotTask => "autopilot_task",
        Backup => "backup",
        BackupAge => "backup_age",
        BackupFull => "backup_full",
        BackupLostWrites => "backup_lost_writes",
        BackupPredecessor => "backup_predecessor",
        BackupRestorable => "backup_restorable",
        BackupTask => "backup_task",
        BackupVerification => "backup_verification",
        BackupWriters => "backup_writers",
        ClientCertificates => "client_certificates",
        Connections => "connections",
        Cpu => "cpu",
        Damage => "damage",
        DiskHang => "disk_hang",
        DiskLatency => "disk_latency",
        DiskSpace => "disk_space",
        Fragmentation => "fragmentation",
        Leader => "leader",
        Log => "log",
        Memory => "memory",
        Migration => "migration",
        MigrationTask => "migration_task",
        NetworkLatency => "network_latency",
        OutvotedStore => "outvoted_store",
        Panics => "panics",
        PeerCertificates => "peer_certificates",
        PeerContact => "peer_contact",
        PeerUrls => "peer_urls",
        ProcessMemory => "process_memory",
        Quota => "quota",
        ReplicaCount => "replica_count",
        SameData => "same_data",
        Scrub => "scrub",
        Stability => "stability",
        Store => "store",
        Watchers => "watchers",
    }
}

names! {
    /// A check before the cutover of a migration. These checks have no runbooks.
    CutoverCheck {
        DirectLeases => "direct_leases",
        DirectWrites => "direct_writes",
        Endpoints => "endpoints",
        History => "history",
        Lag => "lag",
        OldAlarms => "old_alarms",
        OldCluster => "old_cluster",
        Phase => "phase",
        RequestSize => "request_size",
        Room => "room",
        V2Keys => "v2_keys",
    }
}

impl ConditionName {
    /// Returns the condition of the certificates on `port`, which is `client` or `peer` as in the metrics.
    pub fn certificates(port: &str) -> ConditionName {
        if port == "peer" { Self::PeerCertificates } else { Self::ClientCertificates }
    }

    /// Returns the link to the condition's runbook.
    pub fn runbook_link(self) -> String {
        runbook_link(self.as_str())
    }
}

pub(super) fn runbook_link(name: &str) -> String {
    format!("docs/runbooks.md#{name}")
}
