//! All commands of this crate, and their lookup by name.

use std::sync::OnceLock;

use crate::base::error::CmdError;
use crate::commands::{
    blocking, event_streams, expire, generic, object, publish, scan, scripting, search, server, sort,
};
use crate::spec::{Command, Handler, resolve};
use crate::types::{for_each_type, string};

macro_rules! define_tables {
    ($($module:ident::$Type:ident,)*) => {
        static TABLES: &[&[Command<Handler>]] = &[
            string::commands::COMMANDS,
            string::commands::conditional::COMMANDS,
            string::commands::bitmap::COMMANDS,
            string::commands::hyperloglog::COMMANDS,
            generic::COMMANDS,
            expire::COMMANDS,
            scan::COMMANDS,
            object::COMMANDS,
            sort::COMMANDS,
            $(crate::types::$module::commands::COMMANDS,)*
            crate::types::hash::commands::expiry::COMMANDS,
            crate::types::zset::commands::geo::COMMANDS,
            blocking::COMMANDS,
            scripting::COMMANDS,
            search::COMMANDS,
            event_streams::COMMANDS,
            server::COMMANDS,
            publish::COMMANDS,
        ];
    };
}

for_each_type!(define_tables);

/// The tables of this crate, one per family.
pub fn table() -> &'static [&'static [Command<Handler>]] {
    TABLES
}

/// The places of the index: a power of two, and several times the number of commands.
const PLACES: usize = 1024;
/// The bit in which the two cases of a letter differ, in each byte.
const CASE: u64 = 0x2020_2020_2020_2020;

/// An open-addressing hash table of the commands, each with the [`words`] of its name.
type Index = [Option<([u64; 2], &'static Command<Handler>)>; PLACES];

/// The start and the end of a name, which may overlap. They cover all of a name of up to 16 bytes.
#[inline]
fn words(name: &[u8]) -> [u64; 2] {
    if let Some((first, last)) = name.first_chunk().zip(name.last_chunk()) {
        return [*first, *last].map(u64::from_le_bytes);
    }
    if let Some((first, last)) = name.first_chunk().zip(name.last_chunk()) {
        return [*first, *last].map(|half| u32::from_le_bytes(half).into());
    }
    match name {
        [first, .., last] => [u64::from(*first) << 8 | u64::from(name[1]), u64::from(*last)],
        [only] => [u64::from(*only), 0],
        [] => [0, 0],
    }
}

/// Where the search for a name starts, in either case. The names are fixed, so clients cannot provoke collisions.
#[inline]
fn first_place([first, last]: [u64; 2]) -> usize {
    let mixed = (first | CASE).wrapping_add((last | CASE).rotate_left(29));
    (mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - PLACES.ilog2())) as usize
}

#[inline]
fn index() -> &'static Index {
    static INDEX: OnceLock<Index> = OnceLock::new();
    INDEX.get_or_init(|| {
        let mut places = [None; PLACES];
        for command in table().iter().copied().flatten() {
            let words = words(command.meta.name.as_bytes());
            let free = (first_place(words)..).map(|at| at % PLACES).find(|at| places[*at].is_none());
            places[free.unwrap_or_default()] = Some((words, command));
        }
        places
    })
}

/// A keyspace command by name, ignoring case.
pub fn lookup(name: &[u8]) -> Option<&'static Command<Handler>> {
    // Of the bytes in the table's names, only the letters have both 0x40 and 0x20.
    let matches = |given: u64, known: u64| given | (known & (known >> 1) & CASE) == known;
    let (index, given) = (index(), words(name));
    let mut at = first_place(given);
    while let Some((known, command)) = &index[at % PLACES] {
        let whole = command.meta.name.as_bytes();
        let has_same_ends = matches(given[0], known[0]) && matches(given[1], known[1]) && name.len() == whole.len();
        if has_same_ends && (name.len() <= size_of_val(known) || name.eq_ignore_ascii_case(whole)) {
            return Some(command);
        }
        at += 1;
    }
    None
}

/// The command that a request calls, and the index of the first argument for its handler. Checks the number of
/// arguments.
///
/// # Errors
/// The error reply for the client.
#[inline(always)]
pub fn lookup_full(args: &[&[u8]]) -> Result<(&'static Command<Handler>, usize), CmdError> {
    let name = args.first().copied().unwrap_or_default();
    let Some(command) = lookup(name) else {
        return Err(CmdError::unknown_command(args));
    };
    resolve(command, args)
}

/// Whether this build has the command, and the subcommand, that a request calls.
pub(crate) fn is_known(args: &[&[u8]]) -> bool {
    let command = args.first().and_then(|name| lookup(name));
    let known = |command: &Command<Handler>, sub| command.subcommands.is_empty() || command.subcommand(sub).is_some();
    command.is_some_and(|command| args.get(1).is_none_or(|sub| known(command, sub)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_ignores_case_and_nothing_else() {
        let all: Vec<_> = table().iter().copied().flatten().map(|command| command.meta.name).collect();
        assert!(all.len() < PLACES / 2);
        let check = |name: &[u8]| {
            let expected = all.iter().copied().find(|known| name.eq_ignore_ascii_case(known.as_bytes()));
            assert_eq!(lookup(name).map(|command| command.meta.name), expected, "{name:?}");
        };
        for name in &all {
            check(name.to_ascii_uppercase().as_bytes());
            check(name.repeat(2).as_bytes());
            (0..=name.len()).for_each(|len| check(&name.as_bytes()[..len]));
            for (at, bit) in (0..name.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
                let mut changed = name.as_bytes().to_vec();
                changed[at] ^= 1 << bit;
                check(&changed);
            }
        }
    }
}
