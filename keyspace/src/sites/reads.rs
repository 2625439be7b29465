//! The keys that a site's clients have read, for the eviction at other sites. Invariant: they never influence the
//! result of an entry.

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::state::uses::KeyUse;
use crate::state::view::View;

/// The reads of longer keys stay within their site.
const KEY_BYTES: usize = 4096;

/// A database, a key, and the site's logarithmic count of its uses.
pub type Read<'a> = (u16, &'a [u8], u8);

/// Appends a read of this member. Each site has its own hash function, so the others need the name of the key. It does
/// no IO.
pub fn put(view: &View, read: &KeyUse, out: &mut Vec<u8>) {
    for (db, key, count) in view.keys_of_use(read).filter(|(_, key, _)| key.len() <= KEY_BYTES) {
        wire::put_u64(out, db.into());
        wire::put_bytes(out, key);
        out.push(count);
    }
}

/// The inverse of [`put`].
///
/// # Errors
/// If the bytes are not its output.
pub fn decode(bytes: &[u8]) -> Result<Vec<Read<'_>>, Corrupt> {
    Reader::new("reads of a site", bytes).rest(|reader| Ok((reader.u16()?, reader.bytes()?, reader.u8()?)))
}
