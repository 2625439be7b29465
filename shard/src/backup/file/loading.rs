//! Loads the tenants of a backup as views.

use std::io::Read;
use std::path::Path;

use quorate_keyspace::{Corrupt, Keyspace, Layout, View};
use quorate_storage::backup::{Head, OF_ONE_REPLICA, Reader};

use super::error::{FileError, WRONG_KEYS};
use super::reading::{Facts, open, read_tenants};
use crate::catalog::{DEFAULT_TENANT, TenantRecord};
use crate::shard::flash::scratch_restore;
use crate::{objects, packing};

/// The directory of a backup; for one in a store, the working directory.
fn scratch_dir(path: &Path) -> &Path {
    if objects::is_url(path) { Path::new(".") } else { path.parent().unwrap_or(path) }
}

/// Where a restore into `target` keeps the keys of tenants with flash while it loads the backup `path`. A process with
/// a key file uses the volume of the target, because decrypted keys must not reach that of the backup.
pub fn flash_dir_for<'a>(path: &'a Path, target: &'a Path) -> &'a Path {
    if packing::key_file().is_none() {
        return scratch_dir(path);
    }
    target.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."))
}

/// Verifies a backup, and loads the shards of its first tenant. With flash, its keys go to a nameless file in
/// `flash_dir`.
///
/// # Errors
/// If the file cannot be restored.
pub fn load_first<'a>(flash_dir: &Path, path: &'a Path) -> Result<(LoadedShards<'a>, Facts), FileError> {
    let mut first = None;
    let is_first = |name: Option<&str>| name.is_none_or(|name| name == DEFAULT_TENANT);
    let facts = load_shards_in(flash_dir, None, path, open(path)?, is_first, |_, shards| {
        first = Some(shards);
        Ok::<(), FileError>(())
    })?;
    Ok((first.expect("every backup has a first state"), facts))
}

/// Verifies a backup, and passes each state that is wanted to `take`, with its tenant unless that is the first.
/// `is_wanted` gets the name of each tenant, or `None` if the backup has only one.
///
/// # Errors
/// If the file cannot be restored, and those of `take`.
pub fn load_tenants<E: From<FileError>>(
    path: &Path,
    input: impl Read,
    is_wanted: impl FnMut(Option<&str>) -> bool,
    take: impl FnMut(Option<&TenantRecord>, &Head, View) -> Result<(), E>,
) -> Result<Facts, E> {
    load_tenants_in(scratch_dir(path), None, path, input, is_wanted, take)
}

/// Like [`load_tenants`], but the keys of a tenant with flash go to a nameless file in `flash_dir`. `ram` decides
/// instead of the backup whether a tenant has flash.
///
/// # Errors
/// As [`load_tenants`].
pub fn load_tenants_in<E: From<FileError>>(
    flash_dir: &Path,
    ram: Option<u64>,
    path: &Path,
    input: impl Read,
    is_wanted: impl FnMut(Option<&str>) -> bool,
    mut take: impl FnMut(Option<&TenantRecord>, &Head, View) -> Result<(), E>,
) -> Result<Facts, E> {
    load_shards_in(flash_dir, ram, path, input, is_wanted, |tenant, shards| {
        take(tenant, &shards.head, shards.join(|view| view)?)
    })
}

/// The shards of one tenant in a backup.
pub struct LoadedShards<'a> {
    path: &'a Path,
    /// The head of the tenant's first shard.
    pub head: Head,
    views: Vec<View>,
}

impl LoadedShards<'_> {
    /// Returns the tenant's state. `prepare` can change the state of each shard first.
    ///
    /// # Errors
    /// If the shards do not fit together.
    pub fn join(&self, prepare: fn(View) -> View) -> Result<View, FileError> {
        join(self.path, &self.head, self.views.iter().cloned().map(prepare).collect())
    }
}

/// Like [`load_tenants_in`], for a caller that joins the shards of each tenant itself.
///
/// # Errors
/// As [`load_tenants`].
pub fn load_shards_in<'a, E: From<FileError>>(
    flash_dir: &Path,
    ram: Option<u64>,
    path: &'a Path,
    input: impl Read,
    is_wanted: impl FnMut(Option<&str>) -> bool,
    mut take: impl FnMut(Option<&TenantRecord>, LoadedShards<'a>) -> Result<(), E>,
) -> Result<Facts, E> {
    read_tenants(
        path,
        input,
        is_wanted,
        |reader| Ok(load_shard(flash_dir, ram, path, reader)?),
        |tenant, head, views| take(tenant.as_ref(), LoadedShards { path, head, views }),
    )
}

fn load_shard(
    flash_dir: &Path,
    ram: Option<u64>,
    path: &Path,
    reader: &mut Reader<impl Read>,
) -> Result<View, FileError> {
    let unloadable = |error| FileError::unloadable(path, error);
    let mut restore = scratch_restore(flash_dir, ram, &reader.head().state).map_err(unloadable)?;
    while let Some((chunk, bytes)) = reader.next_chunk().map_err(FileError::broken(path))? {
        restore.add(chunk, &bytes).map_err(unloadable)?;
    }
    let view = restore.finish().map_err(unloadable)?;
    if view.keys_by_database().ne(reader.head().databases.iter().copied()) {
        return Err(FileError::unloadable(path, WRONG_KEYS));
    }
    Ok(view)
}

fn join(path: &Path, head: &Head, shards: Vec<View>) -> Result<View, FileError> {
    match &shards[..] {
        [only] if only.layout() == Layout::default() && only.lock_holders().next().is_none() => Ok(only.clone()),
        shards => join_shards(head, shards).map_err(|error| FileError::unloadable(path, error)),
    }
}

/// Makes the state of a tenant from its shards. Only the file of one replica may lack some.
pub(in crate::backup) fn join_shards(head: &Head, shards: &[View]) -> Result<View, Corrupt> {
    match shards {
        [only] if head.program.ends_with(OF_ONE_REPLICA) => Ok(Keyspace::alone(only)),
        shards => Keyspace::join(shards),
    }
}
