//! Fault injection, and the operator who repairs what the group cannot repair itself.

pub mod disks;
pub mod membership;
pub mod nemesis;
pub mod schedules;
