//! Reads the tenants of a backup key by key, with memory for only one value.

use std::io::Read;
use std::path::Path;

use quorate_keyspace::snapshot::{KeyStream, StreamedKey};
use quorate_keyspace::{Corrupt, View};
use quorate_storage::backup::Head;

use super::file::{Facts, FileError, WRONG_KEYS, join_shards, read_tenants};
use crate::catalog::TenantRecord;
use crate::shard::flash::index_bytes;

/// What a backup has of a tenant besides its keys.
pub struct Scanned {
    /// `None` for the first tenant of the file.
    pub record: Option<TenantRecord>,
    /// The head of the backup of its primary group.
    pub head: Head,
    /// Its users, settings, scripts and idempotency records, as the state of one shard.
    pub metadata: View,
    /// See [`View::commands_to_undo_pops`].
    pub undo_pops: Vec<u8>,
    /// The estimated memory of its keys.
    pub bytes: u64,
    /// The estimated memory of its keys if they are on flash.
    pub index_bytes: u64,
}

/// Verifies a backup, visits the keys of the wanted tenants, and returns the last of these tenants. `is_wanted` gets
/// the name of each tenant, or `None` if the backup has only one.
///
/// # Errors
/// If the file cannot be restored, or `visit` fails. The caller must then discard the keys.
pub fn scan<E: From<FileError>>(
    path: &Path,
    input: impl Read,
    is_wanted: impl FnMut(Option<&str>) -> bool,
    mut visit: impl FnMut(StreamedKey<'_>) -> Result<(), E>,
) -> Result<(Facts, Option<Scanned>), E> {
    let unloadable = |error: Corrupt| FileError::unloadable(path, error);
    let mut found = None;
    let facts = read_tenants::<_, E>(
        path,
        input,
        is_wanted,
        |reader| {
            let mut stream = KeyStream::new(&reader.head().state).map_err(unloadable)?;
            if stream.keys_by_database().ne(reader.head().databases.iter().copied()) {
                return Err(FileError::unloadable(path, WRONG_KEYS).into());
            }
            let (mut sizes, mut failure) = ([0; 2], None);
            let mut pass_on = |key: StreamedKey<'_>, failure: &mut Option<E>| {
                sizes = [sizes[0] + key.bytes(), sizes[1] + index_bytes(1, key.expires().into())];
                *failure = failure.take().or_else(|| visit(key).err());
            };
            while let Some((chunk, bytes)) = reader.next_chunk().map_err(FileError::broken(path))? {
                stream.add(chunk, &bytes, &mut |key| pass_on(key, &mut failure)).map_err(unloadable)?;
                failure.take().map_or(Ok(()), Err)?;
            }
            let view = stream.finish(&mut |key| pass_on(key, &mut failure)).map_err(unloadable)?;
            failure.map_or(Ok((view, sizes)), Err)
        },
        |record, head, shards| {
            let [bytes, index_bytes] = [0, 1].map(|at| shards.iter().map(|(_, sizes)| sizes[at]).sum());
            let (mut views, mut undo_pops) = (Vec::new(), Vec::new());
            for (view, _) in shards {
                undo_pops.extend(view.commands_to_undo_pops().map_err(unloadable)?);
                views.push(view.without_calls());
            }
            let metadata = join_shards(&head, &views).map_err(unloadable)?;
            found = Some(Scanned { record, head, metadata, undo_pops, bytes, index_bytes });
            Ok(())
        },
    )?;
    Ok((facts, found))
}

/// Reads a whole backup, and decodes and checks its states as a restored member would.
///
/// # Errors
/// If it cannot be restored.
pub fn verify(path: &Path) -> Result<Facts, FileError> {
    let input: Box<dyn Read> =
        if path == "-" { Box::new(std::io::stdin()) } else { Box::new(super::file::open(path)?) };
    scan(path, input, |_| true, |_| Ok(())).map(|(facts, _)| facts)
}
