//! Shows another site's writes to a set.

use crate::base::error::CmdError;
use crate::commands::show::Changes;
use crate::cx::WriteCx;
use crate::effects::event;
use crate::types::set::{Set, SetLimits};

pub(crate) fn show(cx: &mut WriteCx<'_>, changes: &Changes<'_>) -> Result<(), CmdError> {
    let limits = SetLimits::new(cx.group());
    changes.record_each(cx, [b"SADD", b"SREM"], |_| None);
    changes.edit_each(cx, (event::SET, ["sadd", "srem"]), |set: &mut Set, one| match one.value {
        Some(_) => _ = set.add(&one.name, &limits),
        None => _ = set.remove(&one.name),
    })
}
