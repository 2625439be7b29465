//! The kit for tests and benchmarks with real processes: members started from the built binary, raw clients, an admin
//! client, a load generator that records what was acknowledged, and the helpers that tests of several subjects share.
//!
//! It uses the server only from outside, like a user, and never links the server's crates: so a bug in them cannot hide
//! itself here. All calls are synchronous; each client has a thread.

pub mod backups;
pub mod cases;
pub mod cli;
pub mod cluster;
pub mod damage;
pub mod dev;
pub mod figures;
pub mod flash;
pub mod http;
pub mod load;
pub mod machine;
pub mod ports;
pub mod process;
pub mod redis_server;
pub mod replies;
pub mod resp;
mod settle;
pub mod sites;
pub mod tcp_proxy;
pub mod tenants;
pub mod threads;
mod wait;

pub use cluster::{Cluster, ClusterOptions, Member};
pub use redis_server::RedisServer;
pub use resp::{Conn, Value};
pub use wait::{TIMEOUT, wait_for, wait_until};

use std::path::Path;
use std::{fs, io};

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
