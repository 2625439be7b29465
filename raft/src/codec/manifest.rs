//! The manifest of a checkpoint: its position in the log, the membership and this crate's state at that position, and
//! the header that the state machine reads before the chunks.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::catalog::Catalog;
use crate::codec::system::SystemState;
use crate::codec::wire::{Malformed, Reader, put_bytes, put_maybe_log_id, put_stored_membership};
use crate::types::SnapshotMeta;

const VERSION: u8 = 1;
/// The version of a manifest that ends with a catalog.
const WITH_CATALOG: u8 = 2;
/// The version of a manifest with a dispute, which earlier builds must not take for damage. It may have a catalog.
const WITH_DISPUTE: u8 = 3;

pub(crate) fn encode_manifest(meta: &SnapshotMeta, system: &SystemState, header: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(match (&system.dispute, system.catalog.version) {
        (Some(_), _) => WITH_DISPUTE,
        (None, 0) => VERSION,
        (None, _) => WITH_CATALOG,
    });
    put_maybe_log_id(&mut out, meta.last_log_id.as_ref());
    put_stored_membership(&mut out, &meta.last_membership);
    system.put(&mut out);
    put_bytes(&mut out, header);
    system.catalog.put_last(&mut out);
    out.freeze()
}

pub(crate) fn decode_manifest(bytes: Bytes) -> Result<(SnapshotMeta, SystemState, Bytes), Malformed> {
    let version =
        bytes.first().copied().filter(|first| (VERSION..WITH_DISPUTE).contains(first)).unwrap_or(WITH_DISPUTE);
    let mut reader = Reader(bytes);
    reader.version("the manifest of the checkpoint", version)?;
    let meta = SnapshotMeta { last_log_id: reader.maybe_log_id()?, last_membership: reader.stored_membership()? };
    let mut system = SystemState::read(&mut reader)?;
    let header = reader.bytes()?;
    if version != VERSION {
        system.catalog = Catalog::read_last(&mut reader)?;
    }
    reader.end()?;
    Ok((meta, system, header))
}
