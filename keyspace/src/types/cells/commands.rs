//! Finds the type that shows the cells of a kind. Clients have no commands on cells.

use super::cell::Kind;
use crate::base::error::CmdError;
use crate::commands::show::Changes;
use crate::cx::WriteCx;
use crate::types::{hash, json, list, set, string, zset};

pub(crate) fn show(cx: &mut WriteCx<'_>, kind: Kind, changes: &Changes<'_>) -> Result<(), CmdError> {
    match kind {
        _ if changes.added.is_empty() && changes.removed.is_empty() => Ok(()),
        Kind::Json => json::commands::show(cx, changes),
        Kind::List => list::commands::show::show(cx, changes),
        Kind::Hash => hash::commands::show::show(cx, changes),
        Kind::Set => set::commands::show::show(cx, changes),
        Kind::ZSet => zset::commands::show::show(cx, changes),
        Kind::String => string::commands::show::show(cx, changes),
        Kind::Stream | Kind::Expiry | Kind::FieldExpiry => unreachable!("invariant: a stream needs its cells"),
    }
}
