//! The keys that a script may use in a tenant with several shards. The rule is the same wherever the keys are.

use std::collections::BTreeSet;

use crate::base::colocation::{Colocation, advice};
use crate::base::error::CmdError;
use crate::base::level;
use crate::commands::{Reach, keys_pattern, named_keys, only_key, prefixes};
use crate::spec::{Command, Handler, Sharding};
use crate::state::view::View;

const UNDECLARED: CmdError = CmdError::fixed(
    "CROSSSLOT With several shards, a script can only use the keys in KEYS, and others with the same hash tag if all in KEYS have \
     one. Declare each key",
);

/// Advice looks at no more than these bytes of a key.
const PREFIX_BYTES: usize = 128;

/// The declared keys of a running script.
pub(super) struct Scope<'a> {
    keys: &'a [&'a [u8]],
    argv: &'a [&'a [u8]],
    /// The coordinator of a transaction runs the script, and has copies of only the declared keys.
    gathers: bool,
    /// The keys, and their common slot if the script may use all of it. Most scripts never need this.
    index: Option<(BTreeSet<&'a [u8]>, Option<u16>)>,
    /// See [`Scope::shared_prefix`].
    prefix: Option<&'a [u8]>,
}

fn common_prefix<'a>(one: &'a [u8], other: &[u8]) -> &'a [u8] {
    &one[..one.iter().zip(other).take(PREFIX_BYTES).take_while(|(a, b)| a == b).count()]
}

impl<'a> Scope<'a> {
    pub(super) fn new(keys: &'a [&'a [u8]], argv: &'a [&'a [u8]], gathers: bool) -> Self {
        Self { keys, argv, gathers, index: None, prefix: None }
    }

    /// Whether the script may make this call.
    pub(super) fn allows(&mut self, colocation: &Colocation, command: &Command<Handler>, args: &[&[u8]]) -> bool {
        // An empty key may be only a placeholder.
        let is_declared = |key: &[u8]| !key.is_empty() && self.keys.iter().take(4).any(|declared| *declared == key);
        if only_key(command, args).is_some_and(is_declared) {
            return true;
        }
        let (declared, common) = self.index.get_or_insert_with(|| {
            let keys = colocation.keys_of_script(self.keys, self.argv);
            let mut slots = keys.iter().map(|key| colocation.slot_of(key));
            let common = slots.next().filter(|first| !self.gathers && slots.all(|slot| slot == *first));
            (keys.into_iter().collect(), common)
        });
        match colocation.reach(command, args) {
            Reach::Nothing => true,
            Reach::Slot(slot) if common.is_some() => Some(slot) == *common,
            Reach::Around(slot) => Some(slot) == *common && command.meta.sharding != Sharding::Cursor,
            Reach::Slot(_) | Reach::Slots => named_keys(command, args).iter().all(|key| declared.contains(key)),
            Reach::Database => {
                common.is_some()
                    && keys_pattern(command, args).and_then(|glob| colocation.slot_of_pattern(glob)) == *common
            }
            Reach::Everything | Reach::Unknown => false,
        }
    }

    /// Records a call that is not allowed. Returns the common prefix of the declared keys and of the keys of all such
    /// calls so far. For a script without KEYS, the most similar argument counts as declared.
    pub(super) fn shared_prefix(&mut self, command: &Command<Handler>, args: &[&[u8]]) -> &'a [u8] {
        let first = only_key(command, args);
        let others = if first.is_some() { Vec::new() } else { prefixes(command, args) };
        let first = first.or(others.first().copied()).unwrap_or_default();
        let declared = self.prefix.or_else(|| match self.keys {
            [] => self.argv.iter().map(|arg| common_prefix(arg, first)).max_by_key(|shared| shared.len()),
            keys => keys.iter().copied().filter(|key| !key.is_empty()).reduce(common_prefix),
        });
        let shared = others.iter().copied().fold(common_prefix(declared.unwrap_or_default(), first), common_prefix);
        self.prefix = Some(shared);
        shared
    }
}

/// The error of a call that is not allowed. It suggests a rule if one would give all keys with this prefix one slot.
pub(super) fn refusal(view: &View, prefix: &[u8]) -> CmdError {
    let is_useful = view.level() >= level::COLOCATION && !view.colocation().covers(prefix);
    let Some(rule) = advice::rule_for(prefix).filter(|_| is_useful) else { return UNDECLARED };
    let command = advice::command_for_rules("TENANT", &[rule], view.colocation().rules());

    // A script can catch and store the error, so old entries keep their text.
    CmdError::new(if view.level() >= level::ADVICE_WITHOUT_MERGE {
        format!("{UNDECLARED}, or run: {command}")
    } else {
        format!("{UNDECLARED}, or merge the shards with --shards 1 and then run: {command} --shards N")
    })
}
