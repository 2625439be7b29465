//! The key of a rule's stream: which keys can become one, and how it stays when the other keys are replaced.

use crate::base::error::CmdError;
use crate::item::Item;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::shadows::cells_of;
use crate::state::view::View;

impl View {
    /// Why a key of this shard cannot become the stream of a rule.
    pub(crate) fn refusal_of_event_stream(&self, db: u16, key: &[u8]) -> Option<CmdError> {
        const IS_SHARED: CmdError = CmdError::fixed(
            "ERR the key exists, and sites share it, but an event stream stays within its site; nothing was changed. Delete \
             the key, and create the rule before its consumer groups",
        );

        // It is one already.
        if self.stored_event_rules().of_stream(db, key).is_some() {
            return None;
        }

        let place = self.place(key);
        if cells_of(self.shadow(db, place)).visible_kind().is_some() {
            return Some(IS_SHARED);
        }

        let item = self.dbs.get(usize::from(db))?.get(place).filter(|item| !item.is_expired(self.now_ms))?;
        (item.type_name() != "stream").then_some(CmdError::WRONG_TYPE)
    }
}

impl KeyspaceState {
    /// Gives a key the value that it had before, or removes it if it had none. That is no event.
    pub(crate) fn put_kept_key(&mut self, db: u16, key: &[u8], item: Option<&Item>) {
        let place = self.place(key);
        let revision = self.revision;
        let replaced = match item {
            Some(item) => {
                let kept = item.rekeyed(key, revision, item.head().expire_at, self.now_ms);
                self.database(db).upsert(place, revision, |_| Some(kept))
            }
            None => self.database(db).remove(place, revision),
        };
        self.garbage.item(replaced);
    }

    /// Call this after an import has swapped in a database, while the staged one has the former keys. Its streams stay,
    /// even if the import has keys of their names: those would lack the latest events.
    pub(crate) fn keep_event_streams_in_import(&mut self, db: u16) {
        let rules = self.event_rules().clone();
        for rule in rules.all().iter().filter(|rule| rule.db == db) {
            if let Some(stream) = self.staged[usize::from(db)].get(self.place(&rule.stream)).cloned() {
                self.put_kept_key(db, &rule.stream, Some(&stream));
            }
        }
        self.capture_for_database(db, "imported");
    }
}
