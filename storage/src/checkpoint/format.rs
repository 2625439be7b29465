//! The bytes of a checkpoint's rows: their keys, their values and their checksums. `checkpoint.rs` shows the layout.

use serde::{Deserialize, Serialize};

use crate::splitmix;

/// Maximum chunk bytes per row; most chunks fit into one. While sled rewrites a page it needs several times a row's
/// size in memory and on disk: rows of 32 KB cost a gigabyte when measured.
pub(super) const PART_BYTES: usize = 12_000;
/// Format version of the manifest row.
pub(super) const MANIFEST_VERSION: u8 = 2;
pub(super) const MAX_MANIFEST_BYTES: usize = 64 << 20;
/// Format version of the witness file.
pub(super) const WITNESS_VERSION: u8 = 1;
pub(super) const MAX_WITNESS_BYTES: usize = 64;
/// The size of a data row's key: a tag, the group, the chunk, the epoch and the part.
const KEY_BYTES: usize = 37;

/// Describes a committed checkpoint. Writing this row is the commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) epoch: u64,
    /// Rows of epochs below this one do not count.
    pub(super) floor: u64,
    /// The number of rows that count. A reader checks this and the next three fields against the rows that it finds.
    pub(super) rows: u64,
    pub(super) chunks: u64,
    /// The size of all chunks.
    pub(super) bytes: u64,
    /// The wrapping sum of [`Key::row_hash`] over the rows that count.
    pub(super) digest: u64,
    /// The caller's own manifest, which this module does not interpret.
    pub(super) caller: Vec<u8>,
}

/// The key of a data row. A large chunk has several *parts*, each in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) group: u64,
    pub(super) chunk: u128,
    pub(super) epoch: u64,
    pub(super) part: u32,
}

impl Key {
    /// Encodes the key in big endian, so that the store sorts rows by group, chunk, epoch and part.
    pub(super) fn encode(&self) -> [u8; KEY_BYTES] {
        // The first byte stays, as the tag of data rows.
        let mut out = [b'd'; KEY_BYTES];
        out[1..9].copy_from_slice(&self.group.to_be_bytes());
        out[9..25].copy_from_slice(&self.chunk.to_be_bytes());
        out[25..33].copy_from_slice(&self.epoch.to_be_bytes());
        out[33..].copy_from_slice(&self.part.to_be_bytes());
        out
    }

    /// Returns `None` if the bytes do not have the length of a key.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; KEY_BYTES] = bytes.try_into().ok()?;
        let u64_at = |at: usize| bytes[at..at + 8].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let part = bytes[33..].iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        let chunk = u128::from(u64_at(9)) << 64 | u128::from(u64_at(17));
        Some(Self { group: u64_at(1), chunk, epoch: u64_at(25), part })
    }

    /// Returns a row's share of the manifest's digest. It depends on the row's key and on the checksum of its value.
    pub(super) fn row_hash(&self, crc: u32) -> u64 {
        let high = (self.chunk >> 64) as u64;
        let low = self.chunk as u64;
        let place =
            [high, low, self.epoch].iter().fold(splitmix::mix(self.group), |place, half| splitmix::mix(place ^ half));
        splitmix::mix(place ^ (u64::from(self.part) << 32 | u64::from(crc)))
    }
}

/// Returns the key of a group's manifest row.
pub(super) fn manifest_key(group: u64) -> Vec<u8> {
    let mut key = vec![b'm'];
    key.extend_from_slice(&group.to_be_bytes());
    key
}

/// Returns the range of the keys of a group's data rows: the first key, and the first one after them.
pub(super) fn group_range(group: u64) -> (Vec<u8>, Vec<u8>) {
    let from = Key { group, chunk: 0, epoch: 0, part: 0 }.encode().to_vec();
    let to = match group.checked_add(1) {
        Some(group) => Key { group, chunk: 0, epoch: 0, part: 0 }.encode().to_vec(),
        // After the last group, the next tag ends the range.
        None => vec![b'd' + 1],
    };
    (from, to)
}

/// Returns the value of a data row, and its checksum. `parts` is the number of rows of the whole chunk.
pub(super) fn encode_row(key: &[u8], parts: u32, data: &[u8]) -> (Vec<u8>, u32) {
    let mut value = Vec::with_capacity(8 + data.len());
    value.extend_from_slice(&[0; 4]);
    value.extend_from_slice(&parts.to_le_bytes());
    value.extend_from_slice(data);

    // The checksum comes first, but covers what follows it.
    let crc = row_crc(key, &value);
    value[..4].copy_from_slice(&crc.to_le_bytes());
    (value, crc)
}

/// Returns the checksum of a row, without the first four bytes of its value. It includes the key, so a misplaced value
/// is noticed.
fn row_crc(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(&value[4..]);
    hasher.finalize()
}

/// Returns the checksum, the number of parts and the data of a row's value; `None` if it is damaged.
pub(super) fn decode_row<'a>(key: &[u8], value: &'a [u8]) -> Option<(u32, u32, &'a [u8])> {
    let (header, data) = value.split_at_checked(8)?;
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let crc = number(0);
    let parts = number(4);
    (crc == row_crc(key, value)).then_some((crc, parts, data))
}
