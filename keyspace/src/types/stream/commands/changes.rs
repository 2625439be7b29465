//! What stream commands write to the change log.
//!
//! A replica applies the log later, and may be Redis 7.0. So the recorded commands name their result: they depend on no
//! clock and no approximate trim. Each function runs after the change, and does nothing while the log is off.

use super::groups::Target;
use crate::cx::WriteCx;
use crate::types::stream::Stream;
use crate::types::stream::groups::{Consumer, Pending};
use crate::types::stream::id::Id;
use crate::types::stream::trim::{References, Trim, Trimmed};

type Line = Vec<Vec<u8>>;

fn text(id: Id) -> Vec<u8> {
    id.with_text(<[u8]>::to_vec)
}

fn line(words: &[&[u8]], ids: impl IntoIterator<Item = Id>) -> Line {
    words.iter().map(|word| word.to_vec()).chain(ids.into_iter().map(text)).collect()
}

/// Records the commands that `lines` derives from the stream at a key.
fn record(cx: &mut WriteCx<'_>, key: &[u8], lines: impl FnOnce(&Stream, &mut Vec<Line>)) {
    if !cx.is_recording() {
        return;
    }
    let mut all = Vec::new();
    if let Ok(Some(stream)) = cx.collection::<Stream>(key) {
        lines(stream, &mut all);
    }
    // The original command must not be recorded, even if nothing replaces it.
    cx.record(&[]);
    for line in all {
        cx.record(&line.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
}

/// Records a new entry.
pub(super) fn added(cx: &mut WriteCx<'_>, key: &[u8], id: Id, fields: &[&[u8]]) {
    if cx.is_recording() {
        id.with_text(|id| cx.record(&[&[b"XADD", key, id], fields].concat()));
    }
}

/// Records removed entries, and removed pending entries with the names of their groups.
pub(super) fn removed(cx: &mut WriteCx<'_>, key: &[u8], entries: &[Id], pending: &[(Vec<u8>, Vec<Id>)]) {
    record(cx, key, |_, lines| {
        let pending = pending.iter().filter(|(_, ids)| !ids.is_empty());
        lines.extend(pending.map(|(group, ids)| line(&[b"XACK", key, group], ids.iter().copied())));
        lines.extend((!entries.is_empty()).then(|| line(&[b"XDEL", key], entries.iter().copied())));
    });
}

/// Records a trim that has removed entries.
pub(super) fn trimmed(cx: &mut WriteCx<'_>, key: &[u8], trimmed: &Trimmed) {
    removed(cx, key, &trimmed.gaps, &trimmed.pending);
    record(cx, key, |stream, lines| {
        lines.push(line(&[b"XTRIM", key, b"MAXLEN", stream.len().to_string().as_bytes()], []));
    });
}

/// Whether a trim must treat the entries that it removes after a remaining one as XDEL does, which a replica will use.
pub(super) fn needs_gaps(cx: &WriteCx<'_>, trim: Option<Trim>) -> bool {
    cx.is_recording() && trim.is_some_and(|trim| trim.references == References::Acknowledged)
}

/// A change of a consumer group.
#[derive(Default)]
pub(super) struct GroupChange<'a> {
    pub(super) new_consumer: Option<&'a [u8]>,
    /// The last id of the group has changed.
    pub(super) has_advanced: bool,
}

/// Records a change of a group, and the present state of these ids in its pending entries.
pub(super) fn group(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    name: &[u8],
    change: &GroupChange<'_>,
    ids: impl IntoIterator<Item = Id>,
) {
    let hasher = cx.group().hasher;
    record(cx, key, |stream, lines| {
        let Some(Target { group, state, .. }) = Target::find(Some(stream), &hasher, name) else { return };
        lines.extend(change.new_consumer.map(|new| line(&[b"XGROUP", b"CREATECONSUMER", key, name, new], [])));
        let (mut claimed, mut gone) = (Vec::new(), Vec::new());
        for id in ids {
            match stream.pending_entry(group, id) {
                None => gone.push(id),
                // XCLAIM would remove the pending entry of a deleted message. No command has changed such an entry.
                Some(pending) => claimed.extend(stream.entry(id).map(|_| pending)),
            }
        }
        lines.extend((!gone.is_empty()).then(|| line(&[b"XACK", key, name], gone)));
        for same in claimed.chunk_by(|one, other| *one == Pending { id: one.id, ..*other }) {
            let Pending { consumer, delivered_ms, deliveries, .. } = same[0];
            let owner = stream.member::<Consumer>(group, consumer).map_or(&[][..], |owner| owner.name);
            let mut claim = line(&[b"XCLAIM", key, name, owner, b"0"], same.iter().map(|pending| pending.id));
            let deliveries = i64::try_from(deliveries).unwrap_or(i64::MAX);
            let options = format!("TIME {delivered_ms} RETRYCOUNT {deliveries} FORCE JUSTID");
            claim.extend(options.split(' ').map(Vec::from));
            lines.push(claim);
        }
        if change.has_advanced {
            let read = state.entries_read.and_then(|read| i64::try_from(read).ok()).unwrap_or(-1).to_string();
            let last_id = text(state.last_id);
            lines.push(line(&[b"XGROUP", b"SETID", key, name, &last_id, b"ENTRIESREAD", read.as_bytes()], []));
        }
    });
}
