//! What stream commands do in a tenant with sites ([`crate::types::stream::sites`]).

use super::{changes, stream_at};
use crate::base::error::CmdError;
use crate::cx::{Touch, WriteCx};
use crate::effects::Event;
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{GROUPS, Group};
use crate::types::stream::id::Id;

/// The first id from this one on that only this site generates: the low 16 bits of its sequence number are the site's
/// id.
pub(super) fn own_id(from: Id, site: u16) -> Option<Id> {
    match from.seq.checked_add(site.wrapping_sub(from.seq as u16).into()) {
        Some(seq) => Some(Id { seq, ..from }),
        None => Some(Id { ms: from.ms.checked_add(1)?, seq: site.into() }),
    }
}

/// Call this after entries were deleted, and the change log has that.
pub(super) fn deleted(cx: &mut WriteCx<'_>, key: &[u8], ids: impl Iterator<Item = Id>) -> Result<(), CmdError> {
    if cx.has_sites() {
        let (ids, hasher) = (Vec::from_iter(ids), cx.group().hasher);
        cx.touch(key, || ids.iter().copied().map(Touch::Entry));
        let late = cx.edit(key, Event::NONE, |stream: &mut Stream| stream.forget_late(&hasher, &ids))?;
        changes::removed(cx, key, &[], &late.unwrap_or_default());
    }
    Ok(())
}

/// The most cells that an acknowledgement visits: those of the entries from a group's first pending one to its last id.
pub(crate) fn cells_of_acks(view: &View, db: u16, key: &[u8], group: &[u8]) -> Option<usize> {
    let stream = stream_at(view, db, key)?;
    let (_, state) = stream.find::<Group>(&view.hasher, GROUPS, group)?;
    Some(stream.ids_after(stream.frontier(&view.hasher, group)?, state.last_id).len())
}
