//! The encoding of byte strings in messages between members: the length as a big-endian `u32`, then the bytes.

use bytes::{Buf, BufMut, Bytes, BytesMut};
pub use quorate_raft::services::Malformed;

/// Appends a byte string.
pub fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Takes the next byte string without copying it.
pub fn get_bytes(bytes: &mut Bytes) -> Result<Bytes, Malformed> {
    let len = bytes.try_get_u32().map_err(|_| Malformed)? as usize;
    if len > bytes.len() {
        return Err(Malformed);
    }
    Ok(bytes.split_to(len))
}

/// Takes all byte strings up to the end.
pub fn get_all(mut bytes: Bytes) -> Result<Vec<Bytes>, Malformed> {
    let mut all = Vec::new();
    while bytes.has_remaining() {
        all.push(get_bytes(&mut bytes)?);
    }
    Ok(all)
}
