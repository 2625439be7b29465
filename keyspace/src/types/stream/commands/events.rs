//! What the rule of an event stream does to its stream. Clients and the change log see it as XADD and XTRIM.

use super::changes;
use crate::base::error::CmdError;
use crate::cx::WriteCx;
use crate::effects::{Event, EventEntry};
use crate::types::stream::Stream;
use crate::types::stream::id::Id;
use crate::types::stream::records::strings;
use crate::types::stream::trim::{References, Threshold, Trim};

/// Whether entries can be appended to a key. It may hold another type, or have used up its ids.
pub(crate) fn can_append(cx: &WriteCx<'_>, key: &[u8]) -> bool {
    cx.collection::<Stream>(key).is_ok_and(|stream| stream.is_none_or(|stream| stream.head().last_id.ms < u64::MAX))
}

/// Appends entries to a key for which [`can_append`] holds.
pub(crate) fn append(cx: &mut WriteCx<'_>, key: &[u8], entries: &[EventEntry]) -> Result<(), CmdError> {
    let level = cx.group().level;
    let earliest = Id { ms: cx.now_ms(), seq: 0 };
    let next_after = |id: Id| id.next().unwrap_or(Id::MAX).max(earliest);

    let mut id = cx.edit_or_create(key, Event::stream("xadd"), |stream: &mut Stream| {
        stream.upgrade(level);
        let id_before = stream.head().last_id;
        for entry in entries {
            stream.add(next_after(stream.head().last_id), &entry.names, &entry.values);
        }
        id_before
    })?;

    if cx.is_recording() {
        for entry in entries {
            id = next_after(id);
            let fields = strings(&entry.names).zip(strings(&entry.values)).flat_map(<[_; 2]>::from);
            changes::added(cx, key, id, &Vec::from_iter(fields));
        }
    }
    Ok(())
}

/// Removes the oldest entries: those that all consumer groups have acknowledged, and those beyond a length or a size.
/// Returns the number of removed entries that a group has not acknowledged.
pub(crate) fn trim(cx: &mut WriteCx<'_>, key: &[u8], max_len: u64, max_bytes: u64) -> Result<u64, CmdError> {
    let Some(stream) = cx.collection::<Stream>(key)? else { return Ok(0) };
    let len = stream.len() as u64;

    // This takes all entries for equally large. If they are not, the next trim goes on.
    let bytes = cx.get(key).map_or(0, |item| item.stored_bytes());
    let fitting = if bytes > max_bytes { max_bytes / bytes.div_ceil(len.max(1)) } else { len };

    let needed = len - stream.acknowledged_prefix() as u64;
    let kept = needed.min(max_len).min(fitting);
    if kept == len {
        return Ok(0);
    }

    let dropped = if kept < needed { stream.unacknowledged_among((len - kept) as usize) } else { 0 };
    let references = if dropped > 0 { References::Delete } else { References::Keep };
    let trim = Trim { threshold: Threshold::Length(kept), about: None, references };
    let level = cx.group().level;
    let with_gaps = false;
    let trimmed = cx.edit(key, Event::stream("xtrim"), |stream: &mut Stream| {
        stream.upgrade(level);
        stream.trim(&trim, &stream.surplus(&trim, level), with_gaps)
    })?;

    let trimmed = trimmed.unwrap_or_default();
    changes::trimmed(cx, key, &trimmed);
    trimmed.records.into_iter().for_each(|records| cx.discard(records));
    Ok(dropped as u64)
}
