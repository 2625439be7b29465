//! Which part of a tenant's keys a call can touch. Sessions route by it, and shards check it.

use super::sort;
use crate::base::args::Args;
use crate::base::args::is;
use crate::base::colocation::Colocation;
use crate::base::error::CmdError;
use crate::base::glob;
use crate::base::hasher::SLOTS;
use crate::base::read_keys::ReadKeys;
use crate::commands::scan::cursor;
use crate::cx::ReadCx;
use crate::spec::{Command, Handler, Join, Keywords, Sharding, keys_of};

/// The error of a SORT whose patterns may name keys of any slot.
pub const SORT_SPANS_SLOTS: CmdError = CmdError::fixed(
    "CROSSSLOT With several shards, the patterns and the destination of SORT need the hash tag of its key, as in SORT {a}ids BY \
     {a}weight_*",
);

/// The keys that a call can touch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// None, perhaps because its arguments are invalid.
    Nothing,
    /// The keys that it names, which all have this slot. A script can touch any key of the slot.
    Slot(u16),
    /// The keys that it names, which have several slots.
    Slots,
    /// Keys of this slot or of later ones that it does not name: SCAN, and SORT with patterns.
    Around(u16),
    /// It reads a whole database.
    Database,
    /// It changes whole databases, or definitions.
    Everything,
    /// Any key: SORT with patterns that have no common hash tag or colocation rule.
    Unknown,
}

/// The keys that a call names. `args` begins with the name of the command.
pub fn named_keys<'a>(command: &Command<Handler>, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let named = keys_of(&command.meta, args).unwrap_or_default();
    let mut keys: Vec<&[u8]> = named.into_iter().map(|(at, _)| args[at]).collect();
    if keys.len() > 1 && command.meta.keywords == Keywords::Repeated {
        // The key specs find the first destination, but the last one counts.
        let stores = args.windows(2).skip(5).filter(|pair| is(pair[0], "store") || is(pair[0], "storedist"));
        keys.extend(stores.map(|pair| pair[1]));
    }
    keys
}

/// The reach of a call in a tenant without colocation rules. See [`Colocation::reach`].
pub fn reach(command: &Command<Handler>, args: &[&[u8]]) -> Reach {
    Colocation::NONE.reach(command, args)
}

impl Colocation {
    /// The keys that decide where a call runs, and which slots it locks. They are [`named_keys`], except for some
    /// scripts: one without KEYS has its first argument that matches a rule.
    pub fn keys<'a>(&self, command: &Command<Handler>, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
        if let Some(key) = (args.len() > 1).then(|| only_key(command, args)).flatten() {
            return vec![key];
        }
        let named = named_keys(command, args);
        match (command.handler, args) {
            (Handler::Script(_), [_, _, _, argv @ ..]) if !self.rules().is_empty() => self.keys_of_script(&named, argv),
            _ => named,
        }
    }

    /// The slot of all keys that match a pattern, if a rule gives them the same one.
    pub(crate) fn slot_of_pattern(&self, pattern: &[u8]) -> Option<u16> {
        let start = glob::literal_prefix(pattern);
        self.covers(start).then(|| self.slot_of(start))
    }

    /// See [`Reach`]. `args` begins with the name of the command, and has a valid length.
    pub fn reach(&self, command: &Command<Handler>, args: &[&[u8]]) -> Reach {
        if let Some(key) = only_key(command, args) {
            return Reach::Slot(self.slot_of(key));
        }
        if command.meta.keys.is_empty() {
            return match (command.handler, command.meta.sharding) {
                (Handler::Write(_), _) => Reach::Everything,
                (_, Sharding::Database(_)) => Reach::Database,
                (_, Sharding::Cursor) => {
                    let slot = cursor(args[1])
                        .ok()
                        .map(|cursor| self.position_of(cursor) >> 32)
                        .filter(|slot| *slot < SLOTS as u64);
                    slot.map_or(Reach::Nothing, |slot| Reach::Around(slot as u16))
                }
                _ => Reach::Nothing,
            };
        }
        let mut slots = self.keys(command, args).into_iter().map(|key| self.slot_of(key));
        let Some(first) = slots.next() else { return Reach::Nothing };
        let is_alone = slots.all(|slot| slot == first);
        let mut patterns = sort_patterns(command, args).peekable();
        match patterns.peek().is_some() {
            false if is_alone => Reach::Slot(first),
            false => Reach::Slots,
            true if is_alone && patterns.all(|fixed| self.slot_of_prefix(fixed) == Some(first)) => Reach::Around(first),
            true => Reach::Unknown,
        }
    }
}

/// The keys that a call names, and the fixed start of each pattern by which it finds others.
pub(crate) fn prefixes<'a>(command: &Command<Handler>, args: &'a [&'a [u8]]) -> Vec<&'a [u8]> {
    let mut prefixes = named_keys(command, args);
    prefixes.extend(sort_patterns(command, args).chain(keys_pattern(command, args).map(glob::literal_prefix)));
    prefixes
}

/// Whether a call may read keys that its arguments do not name.
pub fn reads_unnamed_keys(command: &Command<Handler>, args: &[&[u8]]) -> bool {
    matches!(command.handler, Handler::Script(_)) || sort_patterns(command, args).next().is_some()
}

/// Adds the keys that a read command looks up although its arguments do not name them.
pub(crate) fn list_unnamed_keys(cx: &ReadCx<'_>, command: &Command<Handler>, args: &Args<'_>, keys: &mut ReadKeys) {
    if sort_patterns(command, args.all()).next().is_some() {
        sort::list_keys_of_patterns(&cx.uncounted(), args.clone(), keys);
    }
}

/// The pattern of the command KEYS.
pub(crate) fn keys_pattern<'a>(command: &Command<Handler>, args: &[&'a [u8]]) -> Option<&'a [u8]> {
    matches!(command.meta.sharding, Sharding::Database(Join::Union)).then(|| args[1])
}

/// The key of a command whose first argument is its only one, like most.
#[inline]
pub(crate) fn only_key<'a>(command: &Command<Handler>, args: &[&'a [u8]]) -> Option<&'a [u8]> {
    matches!(command.meta.keys, [spec] if spec.is_first_argument()).then(|| args[1])
}

/// The part before the `*` of each pattern of SORT that has one.
fn sort_patterns<'a>(command: &Command<Handler>, args: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = if command.meta.sharding == Sharding::Patterns { &args[2..] } else { &[] };
    std::iter::from_fn(move || {
        loop {
            let [word, value, ..] = *rest else { return None };
            let is_pattern = is(word, "by") || is(word, "get");
            rest = &rest[1 + usize::from(is_pattern || is(word, "store"))..];
            if let Some(star) = value.iter().position(|byte| *byte == b'*').filter(|_| is_pattern) {
                return Some(&value[..star]);
            }
        }
    })
}
