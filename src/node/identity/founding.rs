//! Keeps an empty cluster from taking the place of data that exists: that of a Redis, or that of a running cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_common::config::Settings;
use quorate_storage::disk::Disk;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::node::Start;

/// A member greets at once. A port scan or a health check may say nothing.
const GREETING_TIMEOUT: Duration = Duration::from_millis(200);

/// Fails if this process may become a member of a new cluster, and its directory has the data of a Redis.
pub(super) fn check_no_redis_data(disk: &dyn Disk, settings: &Settings, start: &Start) -> anyhow::Result<()> {
    let may_be_new = matches!(start, Start::Bootstrap | Start::Form { .. }) && settings.expected_group().is_none();
    let Some(path) = redis_data_in(disk, &settings.dir()).filter(|_| may_be_new) else { return Ok(()) };
    bail!(
        "{0} is the data of a Redis, and a new cluster would start without it; nothing was changed. Start with another \
         --dir, and then run 'quorate import {0}'",
        path.display()
    )
}

/// Returns a file or folder in `dir` in which Redis stores data, if there is one.
fn redis_data_in(disk: &dyn Disk, dir: &Path) -> Option<PathBuf> {
    let append_only_dir = dir.join("appendonlydir");
    if disk.list(&append_only_dir).is_ok_and(|files| !files.is_empty()) {
        return Some(append_only_dir);
    }

    let is_data = |name: &String| [".rdb", ".aof"].iter().any(|suffix| name.ends_with(suffix));
    disk.list(dir).unwrap_or_default().into_iter().find(is_data).map(|name| dir.join(name))
}

/// Listens on the peer port for `quiet`, and returns whether a member has called. If so, a cluster lists this address.
pub(super) async fn is_called_by_members(settings: &Settings, quiet: Duration) -> anyhow::Result<bool> {
    if quiet.is_zero() {
        return Ok(false);
    }
    let address = settings.peer();
    let port = TcpListener::bind(&*address).await.with_context(|| format!("cannot listen for peers on {address}"))?;

    let call = async {
        loop {
            let (mut stream, _) = port.accept().await?;
            if let Ok(Ok(first_byte)) = timeout(GREETING_TIMEOUT, stream.read_u8()).await
                && quorate_raft::may_begin_greeting(first_byte)
            {
                return anyhow::Ok(true);
            }
        }
    };
    timeout(quiet, call).await.unwrap_or(Ok(false))
}
