//! Decides who may connect to a member that starts, before it has loaded the users of its cluster.
//!
//! The users are replicated state, and until its data is loaded, a member cannot tell whether there are any. So it
//! keeps a marker file. If the cluster has only a `requirepass`, the marker holds the definition of `default` with that
//! password. Otherwise it is empty, and the member admits nobody until it knows the users.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::bail;
use quorate_frontend::server::{check_disabled_commands, configured_users};
use quorate_keyspace::acl::Definition;
use quorate_shard::tenant::{Configuration, Tenant};
use quorate_storage::disk::{Disk, read_file, write_file_atomically};
use quorate_storage::identity::DataDir;

use super::identity;

/// A file in the data directory of a member whose cluster has users.
const MARKER: &str = "has-users";

/// Reads the configured users, and tells `default` whether to expect stored ones. Call this before the ports open.
///
/// # Errors
/// If the configured users are invalid, unless the member has never read any; or if `rename-command` names no command.
pub(super) fn prepare(default: &Tenant, dir: &DataDir) -> anyhow::Result<()> {
    check_disabled_commands(&default.settings).map_err(anyhow::Error::msg)?;

    let is_new = identity::read(dir).is_ok_and(|identity| identity.is_none_or(|identity| identity.is_founder()));
    let configured = configured_users(&default.settings);
    let users = configured.clone().unwrap_or_default();
    let configuration = Configuration::open(dir.disk().clone(), dir.path(), &default.settings, users.clone());

    match configured {
        Err(error) if is_new || configuration.has_recorded_users() => bail!("{error}"),
        // Earlier versions ignored the file, so an upgrade must not fail for it.
        Err(error) => tracing::warn!("the users of the configuration are invalid, so ACL LOAD would fail: {error}"),
        Ok(_) => {}
    }
    if configuration.has_new_password() {
        default.users.prefer_own_password();
    }
    default.configuration.get_or_init(|| configuration);

    let may_seed_users = is_new && users.is_some();
    if let Some(users) = users {
        default.users.initial_users.get_or_init(|| users);
    }

    let marker = Marker::of(dir);
    match marker.default_user() {
        Some((version, definition)) => default.users.expect_default(version, definition),
        None if marker.content.is_none() && !may_seed_users => {}
        None => default.users.expect_stored(),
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
    Marker::of(dir).write(Vec::new())
}

/// Returns the task that writes the marker after each change of the users. An empty marker stays, because a replay of
/// the log passes through earlier users.
pub(super) fn keep_marked(default: Arc<Tenant>, dir: &DataDir) -> impl Future<Output = ()> + use<> {
    let mut marker = Marker::of(dir);
    async move {
        let users = &default.users;
        let mut marked_version = marker.default_user().map_or(0, |(version, _)| version);

        while marker.content.as_ref().is_none_or(|content| !content.is_empty()) {
            users.changed.until(|| users.version() > marked_version).await;
            marked_version = users.version();

            let definition = users.default_user().stored().definition.encode();
            let content =
                if users.have_rules() { Vec::new() } else { [&marked_version.to_le_bytes(), &definition[..]].concat() };
            if let Err(error) = marker.write(content) {
                tracing::warn!(
                    %error,
                    "cannot write the file '{MARKER}': while the next start loads the data, an earlier password applies"
                );
            }
        }
    }
}

/// The marker file of one directory.
struct Marker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// `None` if the file does not exist. An unreadable one counts as empty.
    content: Option<Vec<u8>>,
}

impl Marker {
    fn of(dir: &DataDir) -> Self {
        let path = dir.path().join(MARKER);
        let content = match read_file(&**dir.disk(), &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.unwrap_or_default()),
        };
        Self { disk: dir.disk().clone(), path, content }
    }

    /// The version of the users and the definition of `default`, if that is the only user.
    fn default_user(&self) -> Option<(u64, Definition)> {
        let (version, definition) = self.content.as_ref()?.split_first_chunk()?;
        Some((u64::from_le_bytes(*version), Definition::decode(definition).ok()?))
    }

    fn write(&mut self, content: Vec<u8>) -> io::Result<()> {
        if self.content.as_ref() != Some(&content) {
            write_file_atomically(&*self.disk, &self.path, &content)?;
            self.content = Some(content);
        }
        Ok(())
    }
}
