//! Groups of several nodes in one process, with real TCP and real disks.

mod cluster;
mod toy;

mod basics;
mod clocks;
mod disk;
mod elections;
mod members;
mod power;
mod snapshots;
mod strangers;
mod unsynced;
mod witnesses;
