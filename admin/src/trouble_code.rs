//! The kinds of trouble in `cluster.troubles`.
//!
//! A test reads the codes from this file. It fails unless each has a row in docs/operations.md, a label in the
//! dashboard, and a scenario in tests/deploy/test_alerts.py.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TroubleCode {
    NoLeader,
    NoPassword,
    ReplicaDown,
    ReplicaDamaged,
    ReplicasDiffer,
    WritesLost,
    ReadReplicas,
    WitnessLog,
    WitnessFull,
    DiskFull,
    Placement,
    Resharding,
    Quota,
    LocalMemory,
    FlashRam,
    FlashDisk,
    IndexPaused,
    IndexMemory,
    Link,
    Site,
    Tombstones,
}

impl TroubleCode {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::NoLeader => "no_leader",
            Self::NoPassword => "no_password",
            Self::ReplicaDown => "replica_down",
            Self::ReplicaDamaged => "replica_damaged",
            Self::ReplicasDiffer => "replicas_differ",
            Self::WritesLost => "writes_lost",
            Self::ReadReplicas => "read_replicas",
            Self::WitnessLog => "witness_log",
            Self::WitnessFull => "witness_full",
            Self::DiskFull => "disk_full",
            Self::Placement => "placement",
            Self::Resharding => "resharding",
            Self::Quota => "quota",
            Self::LocalMemory => "local_memory",
            Self::FlashRam => "flash_ram",
            Self::FlashDisk => "flash_disk",
            Self::IndexPaused => "index_paused",
            Self::IndexMemory => "index_memory",
            Self::Link => "link",
            Self::Site => "site",
            Self::Tombstones => "tombstones",
        }
    }
}
