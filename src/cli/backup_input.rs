//! Turns one tenant of a backup, and the changes after it, into the commands of an import.
//!
//! The files are read twice: first to check them before anything changes, and then to send them.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use quorate_common::errors::with_causes;
use quorate_keyspace::Dialect;
use quorate_link::import::read_file;
use quorate_link::input::{Input, Sink};
use quorate_link::rdb::{Options, Summary};
use quorate_shard::backup::changed_users::ChangedUsers;
use quorate_shard::backup::changes::{Changes, Until};
use quorate_shard::backup::{FileError, Scanned, no_such_tenant, scan, utc};
use quorate_shard::objects;
use quorate_shard::packing::{Unpacker, is_key_error};

use super::http::{Problem, refused};
use super::key_file::KEY_HINT;
use super::progress::Line;

/// Keys go to the importer in RDB files of about this size, and changes in append-only files. It cuts large values into
/// pieces.
const FILE_BYTES: usize = 4 << 20;
const HEADER: &[u8] = b"REDIS0012";
/// The number of keys between two reports of progress.
const SHOW_EVERY: u64 = 1 << 14;

/// The options for a recovery to a point in time.
#[derive(Debug, Args)]
pub(super) struct PointInTime {
    /// Also apply the changes after the backup: the tenant's folder beside automatic backups, or 'changes' of one of
    /// its replicas
    #[arg(long, value_name = "DIR")]
    pub(super) changes: Option<PathBuf>,
    /// Apply changes up to this time (2026-01-31T12:00:00Z) or log index, inclusive
    #[arg(long, value_name = "TIME|INDEX", requires = "changes", value_parser = super::recover::until)]
    until: Option<Until>,
}

/// A backup that was checked.
pub(super) struct BackupInput {
    path: PathBuf,
    /// It stays open, because a member may delete it as too old.
    file: objects::Input,
    from: String,
    pub(super) tenant: Scanned,
    /// The file has only one tenant, whose name it does not know.
    pub(super) is_unnamed: bool,
    changes: Option<Changes>,
    pub(super) changed_users: ChangedUsers,
}

/// Whether this is a backup that can be read twice. A file whose key is missing counts as one, so that its check
/// reports that.
pub(super) fn is_backup_file(path: &Path) -> bool {
    let is_file = path != "-" && path.is_file() || objects::is_url(path);
    if !is_file {
        return false;
    }

    let mut start = [0; 7];
    match objects::open(path).and_then(Unpacker::new).and_then(|mut content| content.read_exact(&mut start)) {
        Ok(()) => start == *b"QUORBAK",
        Err(error) => is_key_error(&error),
    }
}

fn changes_problem(error: anyhow::Error) -> Problem {
    if error.chain().filter_map(|cause| cause.downcast_ref()).any(is_key_error) {
        return refused("bad_key", with_causes(&error), KEY_HINT);
    }
    refused("bad_changes", with_causes(&error), "check the backup, --changes and --until")
}

impl BackupInput {
    /// Checks the tenant `from` of a backup, and that the changes continue it.
    pub(super) fn check(path: &Path, from: &str, point: &PointInTime) -> Result<Self, Problem> {
        let mut file =
            objects::open(path).map_err(|source| FileError::Io { what: "open", path: path.to_owned(), source })?;
        let (mut line, mut names, mut keys) = (Line::new(), Vec::new(), 0_u64);
        let is_wanted = |name: Option<&str>| {
            names.extend(name.map(str::to_owned));
            name.is_none_or(|name| name == from)
        };
        let (_, tenant) = scan::<Problem>(path, &mut file, is_wanted, |_| {
            keys += 1;
            if keys.is_multiple_of(SHOW_EVERY) {
                line.show(&format!("checking the backup: {keys} keys"));
            }
            Ok(())
        })?;
        let mut tenant =
            tenant.ok_or_else(|| refused("bad_backup", no_such_tenant(from, &names), "nothing was changed"))?;
        if point.changes.is_some() {
            tenant.metadata = tenant.metadata.without_waiting_events();
        }
        let mut changed_users = ChangedUsers::default();
        let check = |dir: &Path| {
            let changes = Changes::open(dir, &tenant.metadata, tenant.head.index, point.until)?;
            let (index, time_ms) = changes.read(|records| {
                changed_users.note(records);
                records.last().inspect(|last| line.show(&format!("checking the changes: {}", utc(last.time_ms))));
                Ok(())
            })?;
            line.end(&changes.describe_end(index, time_ms));
            anyhow::Ok(changes)
        };
        let changes = point.changes.as_deref().map(check).transpose().map_err(changes_problem)?;
        let is_unnamed = names.is_empty();
        Ok(Self { path: path.to_owned(), file, from: from.to_owned(), tenant, is_unnamed, changes, changed_users })
    }

    /// Sends the search indexes, the libraries, all keys including the expired ones, and the changes. `replaces`: it
    /// first deletes all libraries.
    pub(super) fn send(mut self, mut sink: impl Sink, replaces: bool) -> anyhow::Result<Summary> {
        let (runtime, mut summary) = (tokio::runtime::Builder::new_current_thread().build()?, Summary::default());
        if replaces {
            runtime.block_on(sink.send(b"*2\r\n$8\r\nFUNCTION\r\n$5\r\nFLUSH\r\n"))?;
        }
        runtime.block_on(sink.send(&Dialect::Quorate.announcement()))?;
        runtime.block_on(sink.send(&self.tenant.metadata.definition_commands()))?;
        // The commit still rejects a change of a library, unless the import may replace it.
        let options = Options { replaces_functions: true, ..Options::default() };
        let mut send = |file: &mut Vec<u8>| {
            if file.starts_with(HEADER) {
                // The end, and no checksum.
                file.extend([255, 0, 0, 0, 0, 0, 0, 0, 0]);
            }
            let mut input = Input::new((&file[..], 1 << 20));
            runtime.block_on(read_file(&mut input, &mut sink, (options, true), &mut summary))?;
            file.clear();
            anyhow::Ok(())
        };
        let (mut file, mut db) = (HEADER.to_vec(), 0);
        for source in self.tenant.metadata.library_code() {
            file.extend([&[245, 0x81][..], &(source.len() as u64).to_be_bytes(), &source].concat());
        }
        self.file.rewind().context("cannot read the backup again")?;
        let is_wanted = |name: Option<&str>| name.is_none_or(|name| name == self.from);
        scan(&self.path, &mut self.file, is_wanted, |key| {
            if file.len() >= FILE_BYTES {
                send(&mut file)?;
                file.extend(HEADER);
                db = 0;
            }
            if std::mem::replace(&mut db, key.db()) != db {
                file.extend([254, 0x80].into_iter().chain(u32::from(db).to_be_bytes()));
            }
            key.put_rdb(&mut file);
            anyhow::Ok(())
        })?;
        send(&mut file)?;
        match &self.changes {
            // They put back a held element themselves, unless its client has received it.
            Some(changes) => {
                changes.read(|records| {
                    records.iter().for_each(|record| file.extend_from_slice(&record.commands));
                    send(&mut file)
                })?;
            }
            None => send(&mut self.tenant.undo_pops)?,
        }
        Ok(summary)
    }
}
