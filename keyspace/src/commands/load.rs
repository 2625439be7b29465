//! The two commands with which a link loads the values of an RDB file. Clients cannot call them.

use super::object::Restored;
use crate::base::error::CmdError;
use crate::cx::{Ttl, WriteCx};
use crate::effects::Event;
use crate::rdb::Payload;
use crate::types::stream::Stream;
use crate::types::traits::{Collection, GroupState};
use crate::types::value::Variant;
use crate::types::{self, for_each_type};

const DAMAGED: CmdError =
    CmdError::fixed("ERR the value is damaged, or one of its elements exceeds write-memory-limit");

/// `LOAD key expiry value` creates a key. The expiry is 0 for none. An empty value only checks that the key is new.
pub(crate) fn load(cx: &mut WriteCx<'_>, key: &[u8], expiry: u64, value: &[u8]) -> Result<(), CmdError> {
    if cx.exists(key) {
        return Err(CmdError::DUPLICATE_KEY);
    }
    if value.is_empty() {
        return Ok(());
    }
    let ttl = if expiry == 0 { Ttl::Clear } else { Ttl::At(expiry) };
    match Restored::read(&mut Payload::without_footer(value, cx.memory_left()), cx.group()).ok_or(DAMAGED)? {
        Restored::String(bytes) => cx.set_string(key, &bytes, ttl, Event::NONE),
        Restored::Collection(value) => cx.set_value(key, value, ttl, Event::NONE),
    }
    Ok(())
}

/// `EXTEND key piece` adds the next piece of a large value.
pub(crate) fn extend(cx: &mut WriteCx<'_>, key: &[u8], piece: &[u8]) -> Result<(), CmdError> {
    let settings = cx.settings().clone();
    let GroupState { level, hasher, revision, .. } = cx.group();
    let group = GroupState { settings: &settings, level, hasher, revision };
    if let Some((rdb_type, nodes)) = piece.split_first().filter(|(first, _)| Stream::RDB_TYPES.contains(first)) {
        let payload = &mut Payload::without_footer(nodes, cx.memory_left());
        let extend = |stream: &mut Stream| stream.extend_from(*rdb_type, payload, group);
        return cx.edit_or_create(key, Event::NONE, extend)?.ok_or(DAMAGED);
    }
    let piece = match Restored::read(&mut Payload::without_footer(piece, cx.memory_left()), group).ok_or(DAMAGED)? {
        Restored::String(bytes) => {
            let length = cx.string(key)?.map_or(0, |string| string.len());
            cx.check_length(length + bytes.len())?;
            cx.write_string(key, length, &bytes, Event::NONE);
            return Ok(());
        }
        Restored::Collection(piece) => piece,
    };

    macro_rules! add_piece {
        ($($module:ident::$Type:ident,)*) => {$(
            if let Some(piece) = types::$module::$Type::from_ref(piece.as_ref()) {
                let add = |value: &mut types::$module::$Type| value.add_piece(piece, group);
                return cx.edit_or_create(key, Event::NONE, add)?.then_some(()).ok_or(DAMAGED);
            }
        )*};
    }
    for_each_type!(add_piece);
    Err(DAMAGED)
}
