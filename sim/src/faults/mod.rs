//! Fault injection, and the operator who repairs what the group cannot repair itself.

pub mod damage;
pub mod disks;
pub mod disputes;
pub mod nemesis;
pub mod network;
pub mod operator;
pub mod processes;
pub mod schedules;
pub mod sites;
