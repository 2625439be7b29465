//! The rules of event streams, for the commands that manage them, and for those that replace whole databases.

use super::{ReadCx, WriteCx};
use crate::base::error::CmdError;
use crate::effects::Capture;
use crate::item::Item;
use crate::state::events::rules::{Rule, Rules};

/// The key of a rule's stream in some database, with its item.
pub(super) struct KeptKey {
    db: u16,
    key: Vec<u8>,
    item: Option<Item>,
}

impl WriteCx<'_> {
    pub(crate) fn event_rules(&self) -> &Rules {
        self.state.event_rules()
    }

    /// Whether no other shard runs the command. Otherwise it must have the same result in all, whatever their keys.
    pub(crate) fn is_only_shard(&self) -> bool {
        self.state.has_whole_tenant()
    }

    /// See [`View::refusal_of_event_stream`](crate::View::refusal_of_event_stream).
    pub(crate) fn refusal_of_event_stream(&self, key: &[u8]) -> Option<CmdError> {
        self.state.refusal_of_event_stream(self.db, key)
    }

    pub(crate) fn add_event_rule(&mut self, rule: Rule) -> Result<(), CmdError> {
        self.state.add_event_rule(rule)?;
        self.state.changed = true;
        Ok(())
    }

    /// Removes a rule. Its stream becomes an ordinary key, which a site then sends to the others.
    pub(crate) fn remove_event_rule(&mut self, rule: &Rule) {
        self.state.remove_event_rule(rule.id);
        self.state.effects.captured.push(rule.id, Capture::RuleDropped);
        self.state.changed = true;

        if self.exists(&rule.stream) {
            self.note_replaced(&rule.stream, true);
        }
    }

    /// Call this before the keys of some databases are replaced. It returns those that have to stay: the streams of
    /// these databases' rules, and the keys of the same names with which a swap would exchange them.
    pub(super) fn keys_to_keep(&self, databases: &[u16]) -> Vec<KeptKey> {
        let mut kept = Vec::new();
        if !self.state.runs_event_rules() {
            return kept;
        }

        for rule in self.event_rules().all().iter().filter(|rule| databases.contains(&rule.db)) {
            for &db in databases {
                let item = self.state.dbs[usize::from(db)].get(self.place(&rule.stream)).cloned();
                kept.push(KeptKey { db, key: rule.stream.clone(), item });
            }
        }
        kept
    }

    /// Like [`WriteCx::keys_to_keep`], for a flush of the selected database. That removes a key of another type.
    pub(super) fn streams_to_keep(&self) -> Vec<KeptKey> {
        let mut kept = self.keys_to_keep(&[self.db]);
        for key in &mut kept {
            key.item.take_if(|item| item.type_name() != "stream");
        }
        kept
    }

    /// Puts those keys back, and gives the streams of these databases an entry without a key.
    pub(super) fn restore_kept_keys(&mut self, kept: Vec<KeptKey>, databases: &[u16], event: &str) {
        if kept.is_empty() {
            return;
        }

        for KeptKey { db, key, item } in kept {
            self.state.put_kept_key(db, &key, item.as_ref());
        }
        for &db in databases {
            self.state.capture_for_database(db, event);
        }
    }

    /// The keys that such a command on these databases has kept in this shard, each with its database.
    pub(crate) fn kept_keys(&self, databases: &[u16]) -> Vec<(u16, Vec<u8>)> {
        let is_owned = |kept: &KeptKey| self.state.layout.buckets >> self.state.bucket_number(&kept.key) & 1 == 1;
        self.keys_to_keep(databases).into_iter().filter(is_owned).map(|kept| (kept.db, kept.key)).collect()
    }
}

impl ReadCx<'_> {
    pub(crate) fn event_rules(&self) -> Rules {
        self.view.stored_event_rules()
    }
}
