//! Records the result of a write in the change log, if a reader of that log might run the command differently.
//!
//! The reader may be any version of Redis, Valkey or Quorate. Invariant: a command that is recorded as it is has the
//! same effect at feature level 6. So an archive needs no mark where the level has risen.

use quorate_json::{Document, Path};

use super::access::{Done, NO_KEY, json_of};
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::cx::WriteCx;

/// Whether the change log is on, and may have results in place of commands.
pub(super) fn records_results(cx: &WriteCx<'_>) -> bool {
    cx.is_recording() && cx.group().level >= level::REVISED_DOCUMENTS
}

/// Records the value that contains all matches of a path. Call it after a change that has kept that value.
pub(super) fn record_result(cx: &mut WriteCx<'_>, key: &[u8], path: &Path, out: &mut ReplyBuf) -> Done {
    if !records_results(cx) {
        return Ok(());
    }

    let enclosing = path.enclosing();
    let json = json_of(cx.get(key))?.ok_or(NO_KEY)?;
    let document = Document::new(&json, usize::MAX);
    let mut text = Vec::new();
    for only in document.select(&Path::parse(&enclosing)?)? {
        document.put(only, &mut text)?;
    }

    cx.record(&[b"JSON.SET", key, &enclosing, &text]);
    cx.charge_created(text.len() as u64);
    out.meter().charge(text.len() as u64)
}
