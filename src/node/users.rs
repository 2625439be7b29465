//! The users of a member that starts: those of its configuration, and whether its data has any.

use std::sync::Arc;

use quorate_frontend::server::{check_disabled_commands, configured_users};
use quorate_shard::tenant::Tenant;
use quorate_storage::disk::write_file_atomically;
use quorate_storage::identity::DataDir;

use super::identity;

/// An empty file in the data directory of a member whose group has users. Until its data is loaded, such a member does
/// not know who may connect.
const MARKER: &str = "has-users";

/// Call this before the ports open.
///
/// # Errors
/// If the configured users are invalid, and the member is new; or if `rename-command` names no command.
pub(super) fn prepare(default: &Tenant, dir: &DataDir) -> anyhow::Result<()> {
    check_disabled_commands(&default.settings).map_err(anyhow::Error::msg)?;
    let is_new = identity::read(dir).is_ok_and(|found| found.is_none_or(|found| found.begins_group()));
    match configured_users(&default.settings) {
        Ok(None) => {}
        Ok(Some(users)) => _ = default.users.initial_users.set(users),
        Err(error) if is_new => anyhow::bail!("{error}"),
        // Earlier versions ignored the file, and the group's users do not depend on it.
        Err(error) => tracing::warn!("the users of the configuration are invalid, so ACL LOAD would fail: {error}"),
    }
    if is_marked(dir) || is_new && default.users.initial_users.get().is_some() {
        default.users.expect_stored();
    }
    Ok(())
}

/// Call this before a member creates a group, so that its users are stored even if it crashes.
pub(super) fn mark_seeding(default: &Tenant, dir: &DataDir) -> std::io::Result<()> {
    if default.users.awaits_seeding() { mark(dir)() } else { Ok(()) }
}

fn is_marked(dir: &DataDir) -> bool {
    dir.disk().list(dir.path()).is_ok_and(|names| names.iter().any(|name| name == MARKER))
}

/// Records that the data has users.
pub(super) fn mark(dir: &DataDir) -> impl FnOnce() -> std::io::Result<()> + use<> {
    let (disk, path, is_marked) = (dir.disk().clone(), dir.path().join(MARKER), is_marked(dir));
    move || if is_marked { Ok(()) } else { write_file_atomically(&*disk, &path, b"") }
}

/// Records that as soon as the group has users.
pub(super) fn mark_later(default: Arc<Tenant>, dir: &DataDir) -> impl Future<Output = ()> + use<> {
    let mark = mark(dir);
    async move {
        default.users.changed.until(|| default.users.version() > 0).await;
        if let Err(error) = mark() {
            tracing::warn!(%error, "cannot create the file '{MARKER}': while the next start loads the data, only requirepass applies");
        }
    }
}
