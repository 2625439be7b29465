//! Tells the histories of a change log apart.
//!
//! A cluster whose disks go back to an earlier state keeps the id of its series, and uses the same log indexes again
//! for other writes. It has then begun another *history*. Only the chained checksum of the commands proves to which
//! history a record belongs.
//!
//! Invariant: an archive's folder holds one history, and the next history gets new folders. Members of version 0.5.0 do
//! not keep that invariant, so a restore also verifies the records against all known [`Mark`]s.

use std::io::{self, Read};
use std::path::Path;

use quorate_keyspace::ChangePosition;
use quorate_storage::changes::Record;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::segments::ArchiveStore;
use crate::objects;

/// The name of the [`HistoryFile`] in an archive's folder.
const FILE_NAME: &str = "history";
const MAX_FILE_BYTES: u64 = 4 << 10;

/// A position in a change log. Its checksum covers all earlier commands of the series.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) series: u64,
    pub(super) index: u64,
    pub(super) offset: u64,
    pub(super) checksum: u64,
}

impl Mark {
    /// `None` if the change log is off.
    pub(super) fn of(position: ChangePosition) -> Option<Self> {
        let ChangePosition { id, index, offset, checksum } = position;
        (id != 0).then_some(Self { series: id, index, offset, checksum })
    }

    /// The position after a record, as the keyspace computes it. `None` if the record does not begin here.
    pub(super) fn after(self, record: &Record) -> Option<Self> {
        let is_next = record.series == self.series && record.previous == self.index && record.offset == self.offset;
        is_next.then(|| Self {
            series: self.series,
            index: record.index,
            offset: self.offset + record.commands.len() as u64,
            checksum: xxh3_64_with_seed(&record.commands, self.checksum),
        })
    }

    /// Whether only the checksum can tell the two positions apart.
    pub(super) fn is_level_with(self, other: Self) -> bool {
        Self { checksum: other.checksum, ..self } == other
    }
}

/// Where the records after a mark lead.
pub(super) enum Walk {
    Reached(Mark),
    /// A record does not begin where the one before it ends, so they belong to different histories.
    Seam,
    /// Records are missing or unreadable.
    Unknown,
}

/// Follows the records from a mark up to an index, and calls `on_read` after each segment. Blocks.
pub(super) fn walk(store: &ArchiveStore, from: Mark, to_index: u64, on_read: impl Fn()) -> io::Result<Walk> {
    let mut at = from;
    while at.index < to_index {
        let records = or_nothing(store.read(at.series, at.index))?;
        on_read();
        if records.first().is_none_or(|first| first.index > to_index) {
            return Ok(Walk::Unknown);
        }

        for record in records.iter().take_while(|record| record.index <= to_index) {
            let Some(next) = at.after(record) else { return Ok(Walk::Seam) };
            at = next;
        }
    }
    Ok(Walk::Reached(at))
}

/// Whether another attempt would fail too, as for an object in Glacier. The other errors may be an outage.
pub(super) fn is_lasting(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, IsADirectory, NotADirectory, NotFound, PermissionDenied};

    matches!(error.kind(), InvalidData | InvalidInput | IsADirectory | NotADirectory | NotFound | PermissionDenied)
}

/// Takes a file that will never be readable for an empty one.
pub(super) fn or_nothing<T: Default>(read: io::Result<T>) -> io::Result<T> {
    read.or_else(|error| if is_lasting(&error) { Ok(T::default()) } else { Err(error) })
}

/// What an archive records about its history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HistoryFile {
    /// A position that the cluster had when the archive ended there.
    pub(super) verified: Option<Mark>,
    /// The index of the last record, once the cluster has left this history.
    pub(super) ended_at: Option<u64>,
    /// The records between `verified` and `ended_at` may belong to two histories.
    pub(super) is_mixed: bool,
}

impl HistoryFile {
    /// Reads the file of an archive. A missing one is empty. Blocks.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let file = match objects::open(&dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            file => file?,
        };

        let mut json = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut json)?;
        let damaged = |_| io::Error::new(io::ErrorKind::InvalidData, format!("the file '{FILE_NAME}' is damaged"));
        serde_json::from_slice(&json).map_err(damaged)
    }

    /// Blocks.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        objects::write(&dir.join(FILE_NAME), &serde_json::to_vec(self)?)
    }

    /// Blocks.
    pub(super) fn remove(dir: &Path) -> io::Result<()> {
        objects::remove(&dir.join(FILE_NAME))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_unchanged() {
        let golden = include_str!("../../../tests/formats/archive-history-v1.json").trim_end();
        let verified = Mark { series: 7, index: 30, offset: 1200, checksum: u64::MAX };
        let file = HistoryFile { verified: Some(verified), ended_at: Some(34), is_mixed: true };

        assert_eq!(serde_json::to_string(&file).unwrap(), golden);
        assert_eq!(serde_json::from_str::<HistoryFile>(golden).unwrap(), file);
    }
}
