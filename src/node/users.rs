//! Decides who may connect to a member that starts, before it has loaded the users of its cluster.
//!
//! The users in the configuration only seed a new cluster; afterwards the users are replicated state. Until its data is
//! loaded, a member cannot tell whether that state has users. So it keeps a marker file, and with that it admits nobody
//! until it knows them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_frontend::server::{check_disabled_commands, configured_users};
use quorate_shard::tenant::Tenant;
use quorate_storage::disk::{Disk, write_file_atomically};
use quorate_storage::identity::DataDir;

use super::identity;

/// An empty file in the data directory of a member whose cluster has users.
const MARKER: &str = "has-users";

/// Reads the configured users, and tells `default` whether to expect stored ones. Call this before the ports open.
///
/// # Errors
/// If the configured users are invalid, and the member is new; or if `rename-command` names no command.
pub(super) fn prepare(default: &Tenant, dir: &DataDir) -> anyhow::Result<()> {
    check_disabled_commands(&default.settings).map_err(anyhow::Error::msg)?;

    let is_new = identity::read(dir).is_ok_and(|identity| identity.is_none_or(|identity| identity.is_founder()));
    match configured_users(&default.settings) {
        Ok(None) => {}
        Ok(Some(users)) => _ = default.users.initial_users.set(users),
        Err(error) if is_new => anyhow::bail!("{error}"),
        // Earlier versions ignored the file, and the group's users do not depend on it.
        Err(error) => tracing::warn!("the users of the configuration are invalid, so ACL LOAD would fail: {error}"),
    }

    let may_seed_users = is_new && default.users.initial_users.get().is_some();
    if Marker::of(dir).exists || may_seed_users {
        default.users.expect_stored();
    }
    Ok(())
}

/// Writes the marker if the member is about to create a cluster with users. It comes first, because the member may
/// crash right after it has stored them.
pub(super) fn mark_before_founding(default: &Tenant, dir: &DataDir) -> io::Result<()> {
    if default.users.awaits_seeding() { mark(dir) } else { Ok(()) }
}

/// Records that the data in this directory has users.
pub(super) fn mark(dir: &DataDir) -> io::Result<()> {
    Marker::of(dir).write()
}

/// Returns the task that writes the marker as soon as the cluster has users.
pub(super) fn mark_once_stored(default: Arc<Tenant>, dir: &DataDir) -> impl Future<Output = ()> + use<> {
    let marker = Marker::of(dir);
    async move {
        default.users.changed.until(|| default.users.version() > 0).await;
        if let Err(error) = marker.write() {
            tracing::warn!(
                %error,
                "cannot create the file '{MARKER}': while the next start loads the data, only requirepass applies"
            );
        }
    }
}

/// The marker file of one directory.
struct Marker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    exists: bool,
}

impl Marker {
    fn of(dir: &DataDir) -> Self {
        let exists = dir.disk().list(dir.path()).is_ok_and(|names| names.iter().any(|name| name == MARKER));
        Self { disk: dir.disk().clone(), path: dir.path().join(MARKER), exists }
    }

    fn write(self) -> io::Result<()> {
        if self.exists { Ok(()) } else { write_file_atomically(&*self.disk, &self.path, b"") }
    }
}
