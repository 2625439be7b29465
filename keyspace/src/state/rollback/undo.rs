//! Undoes what a script or a transaction has changed when it exceeds a limit. Both are called a script here, and so is
//! a command that may exceed the ceiling ([`room`](crate::state::room)).
//!
//! The first change of a key keeps the former item. So a script pays for what it changes, not for a view, which would
//! copy the path to each key. FLUSHDB keeps the whole database instead, and SWAPDB renumbers what is kept.
//!
//! A script that takes longer than a millisecond is also undone. It runs again once readers have a view of the state
//! before it.

use std::mem::{replace, take};

use crate::item::{Head, Item, NEVER};
use crate::state::db::{Database, Expiries, Slots};
use crate::state::hidden::SHADOWS;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::rollback::point::{FormerDatabase, RollbackPoint};
use crate::state::scripts::cache::ScriptUse;

impl KeyspaceState {
    /// Begins to keep what changes. [`KeyspaceState::stop_keeping`] ends it.
    pub(crate) fn keep_changes(&mut self) {
        // Invariant: a script that runs again gets the same measurements.
        self.room.sure = 0;
        self.rollback = Some(RollbackPoint {
            dbs: Vec::new(),
            revision: self.view.revision,
            minimums: self.view.minimums.clone(),
            watch_marks: self.view.watch_marks.clone(),
            writes: self.view.writes,
            effects: self.effects.mark(),
            ready: self.waiters.ready(),
            memory_left: self.memory_left,
            entry_budget: self.entry_budget,
            key_bytes: if self.room.ceiling.is_some() { self.key_bytes() } else { 0 },
            expired: [self.expired, self.expired_elements],
            shadow_state: self.view.shadow_state.clone(),
            scripts: None,
        });
    }

    /// Ends a script, and restores the state before it unless the script is `complete`. The work depends on what it has
    /// changed.
    pub(crate) fn stop_keeping(&mut self, complete: bool) {
        let Some(before) = self.rollback.take() else { return };
        self.room.sure = 0;
        if complete {
            for (slots, due) in before.dbs.into_iter().filter_map(|former| former.flushed) {
                self.garbage.database(slots, due);
            }
            return;
        }
        // Invariant: no chunk has a later revision than the view, because later commands get the same revisions again.
        // So everything counts as changed by the last command before the script.
        self.view.revision = before.revision;
        self.view.minimums = before.minimums;
        let restored: Vec<_> = before.dbs.into_iter().map(|former| self.restore(former)).collect();
        for (number, slots, due) in restored {
            let database = self.numbered_database(number);
            (*database.slots, *database.due) = (slots, due);
        }
        self.view.watch_marks = before.watch_marks;
        (self.view.writes, self.view.shadow_state) = (before.writes, before.shadow_state);
        if let Some(scripts) = before.scripts {
            self.script_use = ScriptUse::of(&scripts).expect("the state has had these items");
            self.view.scripts = scripts;
        }
        self.effects.truncate(before.effects);
        self.waiters.forget_ready(before.ready);
        self.memory_left = before.memory_left;
        self.entry_budget.roll_back(before.entry_budget);
        [self.expired, self.expired_elements] = before.expired;
    }

    /// Write access to a visible database or to a shadow.
    fn numbered_database(&mut self, number: u16) -> Database<'_> {
        match number.checked_sub(SHADOWS) {
            Some(db) => self.shadow_database(db),
            None => self.database(number),
        }
    }

    /// Takes out a database as it was, with its number.
    fn restore(&mut self, former: FormerDatabase) -> (u16, Slots, Expiries) {
        let (at, revision) = (usize::from(former.now), self.view.revision);
        if let Some((slots, due)) = former.flushed {
            let changed_slots = replace(&mut self.view.dbs[at], slots);
            let changed_due = replace(&mut self.due[at], due);
            self.garbage.database(changed_slots, changed_due);
        }
        for (key, item) in former.keys.into_items() {
            let place = self.view.place(&key);
            let mut database = self.numbered_database(former.now);
            let changed = match item {
                Some(item) => database.upsert(place, revision, |_| Some(item)),
                None => {
                    // The script may have removed it again, and then only the path to it has changed.
                    let any = || Item::string(Head::new(&key, revision, NEVER, 0, 0), &key, b"");
                    let changed = database.upsert(place, revision, |_| Some(any()));
                    database.remove(place, revision);
                    changed
                }
            };
            self.garbage.item(changed);
        }
        let Database { slots, due, .. } = self.numbered_database(former.now);
        slots.moved(former.floor);
        (former.number, take(slots), take(due))
    }

    /// Removes all keys of a database.
    pub(crate) fn flush(&mut self, db: u16) {
        let at = usize::from(db);
        let slots = take(&mut self.view.dbs[at]);
        let due = take(&mut self.due[at]);
        self.view.dbs[at].moved(self.view.revision);
        match self.rollback.as_mut().map(|script| script.database(db, &slots)) {
            Some(former) if former.flushed.is_none() => {
                former.flushed = Some((slots, due));
                former.keys.is_flushed = true;
            }
            _ => self.garbage.database(slots, due),
        }
    }

    /// Swaps two databases.
    pub(crate) fn swap(&mut self, one: u16, other: u16) {
        if let Some(script) = &mut self.rollback {
            for db in [one, other] {
                script.database(db, &self.view.dbs[usize::from(db)]);
            }
            for former in &mut script.dbs {
                former.now = if former.now == one {
                    other
                } else if former.now == other {
                    one
                } else {
                    former.now
                };
            }
        }
        self.view.dbs.swap(usize::from(one), usize::from(other));
        self.due.swap(usize::from(one), usize::from(other));
        for db in [one, other] {
            self.view.dbs[usize::from(db)].moved(self.view.revision);
            self.view.raise_minimum(db);
            self.view.note_replaced_database(db);
        }
    }
}
