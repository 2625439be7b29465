//! Changes a visible key to match its cells. Clients and the change log see this like the commands that would do the
//! same.
//!
//! Additions precede removals, so that a key does not vanish in between. No limit applies, so nothing here can fail.

use crate::commands::record::{record_expiry, record_key};
use crate::commands::show::Changes;
use crate::cx::WriteCx;
use crate::item::NEVER;
use crate::state::sites::shadow::Difference;
use crate::types;
use crate::types::cells::{Cells, Kind};
use crate::types::stream::commands::merge::{self, FormerGroups};

pub(super) fn show_removal(cx: &mut WriteCx<'_>, key: &[u8]) {
    if cx.remove(key) {
        cx.record(&[b"DEL", key]);
    }
}

pub(super) fn show_expiry(cx: &mut WriteCx<'_>, key: &[u8], expiry: u64) {
    if cx.get(key).is_some_and(|item| item.head().expire_at != expiry) {
        _ = if expiry == NEVER { cx.persist(key) } else { cx.expire(key, expiry) };
        record_expiry(cx, key);
    }
}

/// Applies differences to a key that is missing or has this type. `announces`: they cause events.
pub(super) fn show(cx: &mut WriteCx<'_>, key: &[u8], kind: Kind, differences: &[&Difference], announces: bool) {
    let (added, removed) = differences.iter().partition(|one| one.value.is_some());
    let done = types::cells::commands::show(cx, kind, &Changes { key, added, removed, announces });
    done.expect("invariant: the key has the type of its cells");
}

/// Like [`show`] for a stream, after its cells have changed.
pub(super) fn show_stream(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    cells: &Cells,
    entries: &[Difference],
    former: &FormerGroups,
) {
    let is_recorded = merge::show_stream(cx, key, cells, entries, former);
    if !is_recorded.expect("invariant: the key has the type of its cells") && cx.is_recording() {
        record_key(cx, key);
    }
}
