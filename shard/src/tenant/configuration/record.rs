//! The file in which a member remembers the lines of its configuration between two starts.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_storage::disk::{Disk, read_file, write_file_atomically};
use serde::{Deserialize, Serialize};

use super::lines::Lines;

const FILE_NAME: &str = "configuration";
const VERSION: u32 = 1;

/// The lines that the member has last applied, loaded or written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    version: u32,
    /// Whether the cluster has had the values of all these lines. Later differences then come from commands.
    pub(super) has_agreed: bool,
    pub(super) lines: Lines,
    /// A restore has written it, and no start has read it yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_of_restore: bool,
}

impl Record {
    pub(super) fn new(lines: Lines) -> Self {
        Self { version: VERSION, has_agreed: false, lines, is_of_restore: false }
    }
}

/// The place of a [`Record`].
pub(super) struct RecordFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl RecordFile {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { disk, path: dir.join(FILE_NAME) }
    }

    /// Returns the record, if there is a readable one. The member can do without it.
    pub(super) fn read(&self) -> Option<Record> {
        let read = read_file(&*self.disk, &self.path).and_then(|bytes| Ok(serde_json::from_slice::<Record>(&bytes)?));
        match read {
            Ok(record) => (record.version == VERSION).then_some(record),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let file = self.path.display();
                tracing::warn!(%file, %error, "cannot read which configuration was last applied, so no line is applied");
                None
            }
        }
    }

    pub(super) fn write(&self, record: &Record) {
        let bytes = serde_json::to_vec(record).expect("invariant: a record has only text as its keys");
        if let Err(error) = write_file_atomically(&*self.disk, &self.path, &bytes) {
            let file = self.path.display();
            tracing::warn!(%file, %error, "cannot record the configuration, so the next start may apply its lines again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_the_documented_format() {
        let golden = include_str!("../../../../tests/formats/configuration-v1.json").trim_end();
        let record: Record = serde_json::from_str(golden).unwrap();
        assert_eq!(record.lines["maxmemory-policy"].value, "allkeys-lru");
        assert_eq!(serde_json::to_string(&record).unwrap(), golden);
    }
}
