//! The ids of links, and how their commands are cut into the units that change a link's replicated state.
//!
//! The client of an import needs both. Within a member, `writer.rs` commits the units.

use quorate_keyspace::keyspace::link::prefix_len;

/// Maximum size of the commands in one unit.
pub const UNIT_BYTES: usize = 4 << 20;

/// Returns the id of a new link. It is never 0, and fits into a JSON number.
pub fn link_id(random: u64) -> u64 {
    random >> 11 | 1
}

/// The commands of one unit.
pub(crate) struct UnitCommands<'a> {
    pub(crate) bytes: &'a [u8],
    /// The next unit has the rest of these commands.
    pub(crate) is_partial: bool,
}

/// Cuts the commands of an import into the bytes of units, each with whether the rest of a command follows.
pub fn units(commands: &[u8]) -> impl Iterator<Item = (bool, &[u8])> + Send {
    let mut units = Vec::new();
    for unit in cut_between_commands(commands, UNIT_BYTES) {
        units.push((unit.is_partial, unit.bytes));
    }
    units.into_iter()
}

/// Cuts commands into units of up to `limit` bytes. It cuts between commands where it can, because only whole ones can
/// be routed to their shards.
pub(crate) fn cut_between_commands(mut commands: &[u8], limit: usize) -> Vec<UnitCommands<'_>> {
    let mut units = Vec::new();
    while let Some(whole) = commands.split_off(..prefix_len(commands, limit))
        && !whole.is_empty()
    {
        // Only a single command can exceed the limit.
        let unit_bytes = if whole.len() > limit { UNIT_BYTES } else { limit };
        units.extend(cut_anywhere(whole, unit_bytes));
    }
    units
}

/// Cuts commands into units of this size. All but the last are partial.
pub(crate) fn cut_anywhere(commands: &[u8], unit_bytes: usize) -> impl Iterator<Item = UnitCommands<'_>> {
    let count = commands.len().div_ceil(unit_bytes);
    commands.chunks(unit_bytes).enumerate().map(move |(nth, bytes)| UnitCommands { bytes, is_partial: nth + 1 < count })
}
