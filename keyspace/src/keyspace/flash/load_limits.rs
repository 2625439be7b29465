//! Finds the keys of each command of an entry or a long read, for its [rounds](crate::state::flash::rounds).

use super::load_ahead::uses_values;
use crate::flash::allowance::{Allowance, EntryRounds, Missing, NamedKey};
use crate::flash::{Flash, LoadLimits};
use crate::keyspace::Keyspace;
use crate::spec::{Command, Handler, keys_of};
use crate::state::flash::rounds::ReadRounds;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;

/// While an entry has loaded little, commands with up to this many arguments do not pay for a second look at their
/// keys.
const FEW_ARGUMENTS: usize = 4;

impl Keyspace {
    /// Lets the next entry move keys back to `flash` between its commands. Call it on the thread that applies that
    /// entry.
    pub fn limit_loads(&mut self, flash: Flash, limits: LoadLimits) {
        self.state.rounds = Some(Box::new(EntryRounds { flash, allowance: Allowance::new(limits) }));
    }
}

impl View {
    /// The distinct keys that a command may cache.
    fn named_keys(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> Vec<NamedKey> {
        // A script prepares each of its calls, and EXISTS caches nothing.
        if matches!(command.handler, Handler::Script(_)) || command.meta.name == "exists" {
            return Vec::new();
        }

        let names = keys_of(&command.meta, args).unwrap_or_default();
        let mut keys = Vec::from_iter(names.into_iter().map(|(at, _)| self.named_key(db, args[at])));
        keys.sort_unstable_by_key(|key| key.position);
        keys.dedup_by_key(|key| key.position);
        keys
    }
}

impl KeyspaceState {
    /// Call this before anything looks at the keys of a command.
    #[inline(never)]
    pub(in crate::keyspace) fn prepare_command(&mut self, db: u16, command: &Command<Handler>, args: &[&[u8]]) {
        let has_loaded_little = self.rounds.as_ref().is_some_and(|rounds| rounds.allowance.may_share(0));
        if !has_loaded_little || args.len() > FEW_ARGUMENTS {
            self.prepare_keys(&self.named_keys(db, command, args));
        }
    }
}

impl ReadRounds<'_> {
    /// Call this before anything looks at the keys of a command. Returns false if the member lacks the memory to load
    /// them.
    pub(crate) fn prepare_command(&mut self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> bool {
        let keys = self.view().named_keys(db, command, args);
        let is_loaded = |missing: &Missing| matches!(missing, Missing::Key(_)) || uses_values(&command.meta);
        let bytes = keys.iter().map(|key| key.missing).filter(is_loaded).map(Missing::bytes).sum();
        self.prepare_keys(&keys, bytes)
    }
}
