//! Shows another site's writes to a hash.

use crate::base::error::CmdError;
use crate::base::level;
use crate::commands::record::record_fields;
use crate::commands::show::Changes;
use crate::cx::WriteCx;
use crate::effects::{Event, event};
use crate::types::hash::{Entry, Hash, HashLimits};

pub(crate) fn show(cx: &mut WriteCx<'_>, changes: &Changes<'_>) -> Result<(), CmdError> {
    let (limits, now_ms, old) =
        (HashLimits::new(cx.group()), cx.now_ms(), cx.collection::<Hash>(changes.key).ok().flatten());
    let have_expired = changes.removed.iter().all(|one| old.is_some_and(|hash| hash.get(&one.name, now_ms).is_none()));
    let removal =
        if cx.group().level >= level::SITES_V2 && have_expired { Event::ELEMENTS_EXPIRED.name } else { "hdel" };

    changes.edit_each(cx, (event::HASH, ["hset", removal]), |hash: &mut Hash, one| match &one.value {
        Some(value) => _ = hash.insert(Entry { name: &one.name, value, end: one.end }, &limits),
        None => _ = hash.remove(&one.name),
    })?;
    if cx.is_recording() {
        record_fields(cx, changes.key, changes.added.iter().chain(&changes.removed).map(|one| &one.name[..]), true);
    }
    Ok(())
}
