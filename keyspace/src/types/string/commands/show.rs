//! Shows another site's writes to a string.

use crate::base::error::CmdError;
use crate::commands::record::record_key;
use crate::commands::show::Changes;
use crate::cx::{Ttl, WriteCx};
use crate::effects::event;
use crate::types::string::{LONG, StringValue};

pub(crate) fn show(cx: &mut WriteCx<'_>, changes: &Changes<'_>) -> Result<(), CmdError> {
    let (bytes, event) =
        (changes.added.first().map_or(&[][..], |only| only.bytes()), changes.event(event::STRING, "set"));
    if bytes.len() > LONG {
        cx.set_value(changes.key, StringValue::sparse(bytes, cx.group().revision), Ttl::Keep, event);
    } else {
        cx.set_string(changes.key, bytes, Ttl::Keep, event);
    }
    if cx.is_recording() {
        record_key(cx, changes.key);
    }
    Ok(())
}
