//! Durable storage for Quorate: the write-ahead log that all Raft groups of a node share, the checkpoint store, and the
//! data directory with its lock and identity.
//!
//! This crate knows bytes, group numbers and log indexes. It never knows Raft's types, commands, sockets or an async
//! runtime: a call either blocks, or takes a callback that runs on the log's own thread.
//!
//! | module | contents |
//! |---|---|
//! | [`disk`] | the [`Disk`](disk::Disk) trait and its implementation for the real file system |
//! | [`memdisk`] | an in-memory disk that loses, tears and corrupts bytes, driven by a seed |
//! | [`wal`] | the write-ahead log: one stream of records for all groups |
//! | [`checkpoint`] | the state of each group as rows keyed by chunk and epoch |
//! | [`segments`] | the durable blocks of a replica whose keys do not fit in memory |
//! | [`flash`] | swap space for blocks to which no checkpoint refers |
//! | [`scratch`] | temporary files for chunks that do not fit in memory |
//! | [`space`] | which writers may use the last free bytes of a disk |
//! | [`backup`] | the backup file format |
//! | [`codec`] | versioned, size-limited, checksummed encoding of structs |
//! | [`identity`] | the lock and the identity of a data directory |

pub mod backup;
pub mod changes;
pub mod checkpoint;
pub mod codec;
pub mod disk;
pub mod flash;
pub mod histogram;
pub mod identity;
pub mod memdisk;
#[cfg(madsim)]
pub mod mutants;
pub mod scratch;
pub mod segments;
pub mod space;
mod splitmix;
#[doc(hidden)]
pub mod stalls;
pub mod wal;
