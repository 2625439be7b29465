//! Shows another site's writes to a sorted set.

use crate::base::error::CmdError;
use crate::base::number::format_double;
use crate::commands::show::Changes;
use crate::cx::WriteCx;
use crate::effects::event;
use crate::types::cells::score_of;
use crate::types::zset::{ZSet, ZSetLimits};

pub(crate) fn show(cx: &mut WriteCx<'_>, changes: &Changes<'_>) -> Result<(), CmdError> {
    let limits = ZSetLimits::new(cx.group());
    changes.record_each(cx, [b"ZADD", b"ZREM"], |one| one.value.as_deref().map(score_of).map(format_double));
    changes.edit_each(cx, (event::ZSET, ["zadd", "zrem"]), |set: &mut ZSet, one| match &one.value {
        Some(score) => _ = set.insert(&one.name, score_of(score), &limits),
        None => _ = set.remove(&one.name),
    })
}
