//! The keys that a script may use in a tenant with several shards. The rule is the same wherever the keys are.

use std::collections::BTreeSet;

use crate::base::colocation::Colocation;
use crate::base::error::CmdError;
use crate::commands::{Reach, named_keys, only_key};
use crate::spec::{Command, Handler, Sharding};

pub(super) const UNDECLARED: CmdError = CmdError::fixed(
    "CROSSSLOT With several shards, a script can only use the keys in KEYS, and others with the same hash tag if all in KEYS have \
     one. Declare each key",
);

/// The declared keys of a running script.
pub(super) struct Scope<'a> {
    keys: &'a [&'a [u8]],
    /// The coordinator of a transaction runs the script, and has copies of only the declared keys.
    gathers: bool,
    /// The keys, and their common slot if the script may use all of it. Most scripts never need this.
    index: Option<(BTreeSet<&'a [u8]>, Option<u16>)>,
}

impl<'a> Scope<'a> {
    pub(super) fn new(keys: &'a [&'a [u8]], gathers: bool) -> Self {
        Self { keys, gathers, index: None }
    }

    /// Whether the script may make this call.
    pub(super) fn allows(&mut self, colocation: &Colocation, command: &Command<Handler>, args: &[&[u8]]) -> bool {
        if only_key(command, args).is_some_and(|key| self.keys.iter().take(4).any(|declared| *declared == key)) {
            return true;
        }
        let (declared, common) = self.index.get_or_insert_with(|| {
            let mut slots = self.keys.iter().map(|key| colocation.slot_of(key));
            let common = slots.next().filter(|first| !self.gathers && slots.all(|slot| slot == *first));
            (self.keys.iter().copied().collect(), common)
        });
        match colocation.reach(command, args) {
            Reach::Nothing => true,
            Reach::Slot(slot) if common.is_some() => Some(slot) == *common,
            Reach::Around(slot) => Some(slot) == *common && command.meta.sharding != Sharding::Cursor,
            Reach::Slot(_) | Reach::Slots => named_keys(command, args).iter().all(|key| declared.contains(key)),
            Reach::Database | Reach::Everything | Reach::Unknown => false,
        }
    }
}
