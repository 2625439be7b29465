//! The names of automatic backups and of their archives.
//!
//! Each name begins with `quorate-CLUSTER-OWNER-`. From the second [history](super::history) on, `hNUMBER-` follows. A
//! file with any other name is foreign: no member reads or deletes it.

use std::path::{Path, PathBuf};

use quorate_raft::Group;

use super::file::utc;
use crate::catalog::DEFAULT_TENANT;
use crate::objects;

/// The archive of `default`.
pub(super) const CHANGES: &str = "changes";
/// The extension of a backup.
pub(super) const BACKUP: &str = "backup";
/// The extension of the file beside a backup that has its position in each archive.
pub(super) const POSITIONS: &str = "positions";
/// The history of a cluster that has never gone back to an earlier state.
pub(super) const FIRST_HISTORY: u32 = 1;

const EXTRA: &str = "-extra";

/// Where one member keeps its backups, or all members that share a store.
#[derive(Clone)]
pub(super) struct BackupFiles {
    pub(super) dir: PathBuf,
    pub(super) prefix: String,
}

impl BackupFiles {
    pub(super) fn new(group: &Group, dir: PathBuf) -> Self {
        let owner = if objects::is_url(&dir) { "all".to_owned() } else { format!("m{}", group.member_id()) };
        Self { dir, prefix: format!("quorate-{:.8}-{owner}-", group.cluster().to_string()) }
    }

    /// The files among which `path` is one, and its name without their prefix. `None` for a foreign name.
    pub(super) fn around(path: &Path) -> Option<(Self, &str)> {
        // `Path::parent` would drop the empty parts of a URL, which some stores keep.
        let text = path.to_str()?.trim_end_matches('/');
        let (dir, name) = text.rsplit_once('/').map_or((".", text), |(dir, name)| (&text[..=dir.len()], name));

        let own_name = name.strip_prefix("quorate-")?.splitn(3, '-').nth(2)?;
        let prefix = name.strip_suffix(own_name)?.to_owned();
        Some((Self { dir: dir.into(), prefix }, own_name))
    }

    pub(super) fn is_in_store(&self) -> bool {
        objects::is_url(&self.dir)
    }

    pub(super) fn named(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{}{name}", self.prefix))
    }

    pub(super) fn path(&self, name: &BackupName) -> PathBuf {
        let extra = if name.kind == BackupKind::Extra { EXTRA } else { "" };
        self.named(&in_history(name.history, &format!("{}{extra}-{}.{BACKUP}", name.time, name.index)))
    }

    /// Parses the name of a backup, or of its file with another extension.
    pub(super) fn parse(&self, file_name: &str, extension: &str) -> Option<BackupName> {
        let stem = file_name.strip_prefix(&self.prefix)?.strip_suffix(extension)?.strip_suffix('.')?;
        let (history, rest) = split_history(stem);
        let (rest, index) = rest.rsplit_once('-')?;
        let (time, kind) =
            rest.strip_suffix(EXTRA).map_or((rest, BackupKind::Regular), |time| (time, BackupKind::Extra));

        let is_time = time.replace(|c: char| c.is_ascii_digit(), "0") == "00000000T000000Z";
        is_time.then_some(BackupName { history, index: parse_number(index)?, time: time.to_owned(), kind })
    }
}

/// Why a backup was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackupKind {
    /// It was due, or an operator has asked for it.
    Regular,
    /// It gives an archive or a history its start.
    Extra,
}

/// What the name of a backup says. Older backups are less: the log index only grows within a history, while a clock may
/// be wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupName {
    pub(super) history: u32,
    /// The log index of `default`.
    pub(super) index: u64,
    time: String,
    pub(super) kind: BackupKind,
}

impl BackupName {
    pub(super) fn new(history: u32, index: u64, taken_ms: u64, kind: BackupKind) -> Self {
        Self { history, index, time: utc(taken_ms).replace(['-', ':'], ""), kind }
    }
}

/// The name that a backup or an archive has in a history, without the prefix.
pub(super) fn in_history(history: u32, name: &str) -> String {
    if history > FIRST_HISTORY { format!("h{history}-{name}") } else { name.to_owned() }
}

/// The inverse of [`in_history`].
pub(super) fn split_history(name: &str) -> (u32, &str) {
    let later = || {
        let (number, rest) = name.strip_prefix('h')?.split_once('-')?;
        let history = u32::try_from(parse_number(number)?).ok()?;
        (history > FIRST_HISTORY).then_some((history, rest))
    };
    later().unwrap_or((FIRST_HISTORY, name))
}

/// The tenant whose archive has this name, without the prefix. `None` if it is not the name of an archive.
pub(super) fn tenant_of(folder: &str) -> Option<&str> {
    let (_, folder) = split_history(folder);
    if folder == CHANGES {
        return Some(DEFAULT_TENANT);
    }

    let (group, tenant) = folder.strip_prefix('g')?.split_once(&format!("-{CHANGES}-"))?;
    (parse_number(group).is_some() && !tenant.contains('/')).then_some(tenant)
}

/// Accepts only the spelling that members write, so that a parsed name leads back to its file.
fn parse_number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number: &u64| number.to_string() == text)
}
