//! Reads the tenants and shards of a backup in order, and collects its metadata.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::path::Path;

use quorate_keyspace::Restore;
use quorate_storage::backup::{BackupError, Head, Reader};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::{FileError, io_error};
use crate::backup::history::Mark;
use crate::catalog::{DEFAULT_TENANT, TenantRecord};
use crate::objects::{self, Input};
use crate::packing::{self, Unpacker};

/// The metadata of a verified backup. With several tenants, all but `bytes` and `tenants` describes `default`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The program that wrote it.
    pub program: String,
    /// The group's UUID.
    pub group: String,
    /// The member that took it.
    pub member: u64,
    /// Index of the last log entry included.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// When it was taken, in milliseconds since 1970.
    pub taken_ms: u64,
    /// Keys in all databases.
    pub keys: u64,
    /// Keys in each database.
    pub databases: Vec<u64>,
    /// Size of the file, after any compression and encryption.
    pub bytes: u64,
    /// SHA-256 of everything except the end frame, before any compression and encryption, in hex.
    pub sha256: String,
    /// The other tenants, with their numbers of keys.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, u64>,
}

pub(in crate::backup) fn open(path: &Path) -> Result<Input, FileError> {
    objects::open(path).map_err(io_error("open", path))
}

/// Removes any encryption and compression from the backup `path`.
///
/// # Errors
/// If its start is unreadable or damaged, or this process lacks its key.
pub fn unpack<R: Read>(path: &Path, input: R) -> Result<Unpacker<R>, FileError> {
    Unpacker::new(input).map_err(|error| {
        if packing::is_key_error(&error) {
            io_error("decrypt", path)(error)
        } else {
            FileError::broken(path)(error.into())
        }
    })
}

/// Lets `read` read each shard of the wanted tenants to its end, and passes the results for each tenant to `take`.
pub(in crate::backup) fn read_tenants<S, E: From<FileError>>(
    path: &Path,
    input: impl Read,
    mut is_wanted: impl FnMut(Option<&str>) -> bool,
    mut read: impl FnMut(&mut Reader<BufReader<&mut dyn Read>>) -> Result<S, E>,
    mut take: impl FnMut(Option<TenantRecord>, Head, Vec<S>) -> Result<(), E>,
) -> Result<Facts, E> {
    let broken = FileError::broken(path);
    let mut stored = CountedInput { input, bytes: 0 };
    let mut content = unpack(path, &mut stored)?;
    let reader = Reader::open(BufReader::with_capacity(1 << 20, &mut content as &mut dyn Read)).map_err(broken)?;

    let mut shards = Vec::new();
    let mut first = None;
    let mut is_tenant_wanted = false;
    let facts = read_files(
        reader,
        |source| broken(source).into(),
        |reader, Listed { tenant, is_alone, is_last }| {
            if tenant.is_none_or(|tenant| tenant.shard_of.is_none()) {
                is_tenant_wanted = is_wanted((!is_alone).then(|| tenant.map_or(DEFAULT_TENANT, |tenant| &tenant.name)));
                first = Some((tenant.cloned(), reader.head().clone()));
            }
            if !is_tenant_wanted {
                while reader.next_chunk().map_err(broken)?.is_some() {}
                return Ok(());
            }
            shards.push(read(reader)?);
            let Some((tenant, head)) = first.take_if(|_| is_last) else { return Ok(()) };
            take(tenant, head, std::mem::take(&mut shards))
        },
    )?;

    drop(content);
    Ok(Facts { bytes: stored.bytes, ..facts })
}

/// Measures the size of a file, which may be a pipe.
struct CountedInput<R> {
    input: R,
    bytes: u64,
}

impl<R: Read> Read for CountedInput<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer).inspect(|read| self.bytes += *read as u64)
    }
}

/// The position in a tenant's change log at which a backup was taken.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::backup) struct Start {
    pub(in crate::backup) series: u64,
    pub(in crate::backup) index: u64,
    /// The positions that version 0.5.0 has written lack the offset and the checksum.
    pub(in crate::backup) offset: Option<u64>,
    pub(in crate::backup) checksum: Option<u64>,
}

impl Start {
    /// `None` if the log was off.
    pub(in crate::backup) fn of(head: &Head) -> Option<Self> {
        let Mark { series, index, offset, checksum } = Mark::of(Restore::new(&head.state).ok()?.change_position())?;
        Some(Self { series, index, offset: Some(offset), checksum: Some(checksum) })
    }

    /// `None` if the checksum is unknown.
    pub(in crate::backup) fn mark(&self) -> Option<Mark> {
        Some(Mark { series: self.series, index: self.index, offset: self.offset?, checksum: self.checksum? })
    }
}

/// A backup within a file.
pub(super) struct Listed<'a> {
    /// `None` for the first.
    pub(super) tenant: Option<&'a TenantRecord>,
    /// The file has only one tenant.
    is_alone: bool,
    /// No further shard of the same tenant follows.
    is_last: bool,
}

/// Lets `read` read each file of a bundle to its end.
pub(super) fn read_files<R: Read, E>(
    mut reader: Reader<R>,
    broken: impl Fn(BackupError) -> E,
    mut read: impl FnMut(&mut Reader<R>, Listed<'_>) -> Result<(), E>,
) -> Result<Facts, E> {
    let wrong_index = |at| broken(BackupError::Damaged { at, what: "the list of tenants does not match".to_owned() });
    let tenants: Vec<TenantRecord> =
        serde_json::from_slice(reader.index().unwrap_or(b"[]")).map_err(|_| wrong_index(0))?;
    let is_alone = tenants.iter().all(|tenant| tenant.shard_of.is_some());
    let listed = |tenant, next: usize| Listed {
        tenant,
        is_alone,
        is_last: tenants.get(next).is_none_or(|next| next.shard_of.is_none()),
    };
    read(&mut reader, listed(None, 0))?;
    let mut all = facts(&reader);
    let mut rest = tenants.iter().zip(1..);
    let mut name = None;
    loop {
        match (reader.next_file().map_err(&broken)?, rest.next()) {
            (false, None) => return Ok(Facts { bytes: reader.position(), ..all }),
            (true, Some((tenant, next))) => {
                read(&mut reader, listed(Some(tenant), next))?;
                name = tenant.shard_of.is_none().then_some(&tenant.name).or(name);
                let Facts { keys, databases, .. } = facts(&reader);
                match name {
                    Some(name) => *all.tenants.entry(name.clone()).or_default() += keys,
                    None => {
                        all.keys += keys;
                        all.databases.iter_mut().zip(databases).for_each(|(sum, keys)| *sum += keys);
                    }
                }
            }
            _ => return Err(wrong_index(reader.position())),
        }
    }
}

/// The metadata of a backup that has been read to its end.
pub fn facts<R: Read>(reader: &Reader<R>) -> Facts {
    let Head { program, group_uuid, member, term, index, taken_ms, databases, .. } = reader.head().clone();
    let digest = reader.end().map(|end| end.digest).unwrap_or_default();
    Facts {
        program,
        group: Uuid::from_bytes(group_uuid).to_string(),
        member,
        index,
        term,
        taken_ms,
        keys: databases.iter().sum(),
        databases,
        bytes: reader.position(),
        sha256: base16ct::lower::encode_string(&digest),
        tenants: BTreeMap::new(),
    }
}
