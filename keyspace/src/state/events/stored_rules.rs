//! Stores the rules of event streams.
//!
//! All rules of a tenant are one item beside its scripts ([`cache`](crate::state::scripts::cache)). So every shard has
//! a copy, and checkpoints, moves and backups carry them.

use crate::base::buckets::BUCKET_SLOTS;
use crate::base::error::CmdError;
use crate::state::events::rules::{Rule, Rules};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::cache::{EVENT_RULES, ITEM_HEAD};
use crate::state::view::View;

impl View {
    /// Decodes the rules. Entries use [`KeyspaceState::event_rules`], which has them ready.
    pub(crate) fn stored_event_rules(&self) -> Rules {
        let item = self.system_item(EVENT_RULES, b"");
        item.map(|item| Rules::of(item).expect("invariant: a restore has checked the rules")).unwrap_or_default()
    }

    /// The number of a key's bucket.
    pub(crate) fn bucket_number(&self, key: &[u8]) -> u8 {
        (self.slot_of(key) / BUCKET_SLOTS) as u8
    }
}

impl KeyspaceState {
    #[inline]
    pub(crate) fn event_rules(&self) -> &Rules {
        &self.script_use.event_rules
    }

    /// Adds a rule with the next id. All shards add the same rules in the same order, so they agree on it.
    pub(crate) fn add_event_rule(&mut self, rule: Rule) -> Result<(), CmdError> {
        let id = self.event_rules().last_id + 1;
        let all = [self.event_rules().all(), &[Rule { id, ..rule }]].concat();
        let encoded = Rules::new(id, all).encode();

        self.check_script_room(encoded.len(), encoded.len() + ITEM_HEAD)?;
        self.store_event_rules(&encoded);
        Ok(())
    }

    pub(crate) fn remove_event_rule(&mut self, id: u64) {
        let others = self.event_rules().all().iter().filter(|rule| rule.id != id).cloned().collect();
        self.store_event_rules(&Rules::new(self.event_rules().last_id, others).encode());
    }

    fn store_event_rules(&mut self, encoded: &[u8]) {
        self.keep_definitions();
        self.put_script_item(&[EVENT_RULES], encoded);
    }
}
