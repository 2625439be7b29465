//! Announces keyspace events: to this member's listeners, and to the rules of event streams.

use crate::base::entry_budget::OnExcess;
use crate::base::error::CmdError;
use crate::effects::{Capture, Event, EventEntry, event};
use crate::item::Item;
use crate::state::db::Place;
use crate::state::events::rules::{EVENT_NAMES, Rule};
use crate::state::keyspace_state::KeyspaceState;
use crate::trie::Keyed;

const EXPIRED: Event = Event::new(event::EXPIRED, "expired");

/// A write needs this much of the entry's budget to be left. That is more than an overdrawn budget allows a unit.
const LEAST_BUDGET_BYTES: u64 = 8 << 10;

/// Beyond this much memory for events that no limit could refuse, further ones have no values. One command can change a
/// key any number of times, and the part of a transaction across shards must not fail.
const MAX_UNPAID_BYTES: u64 = 32 << 20;

/// Which value an event has.
#[derive(Clone, Copy)]
enum Shown<'a> {
    /// That of the key now.
    Present,
    /// That of an item which the change removes.
    Last(&'a Item),
}

impl KeyspaceState {
    /// Whether a listener or a rule needs to know of changes.
    #[inline]
    pub(crate) fn is_observed(&self) -> bool {
        self.effects.any_wanted() || !self.event_rules().is_empty()
    }

    /// Whether changes cause entries in event streams. The commands of a link do not: its source has its own streams.
    #[inline]
    pub(crate) fn runs_event_rules(&self) -> bool {
        !self.event_rules().is_empty() && (!self.in_link || self.sites.is_some())
    }

    /// Announces an event, after the key has changed.
    #[inline]
    pub(crate) fn announce(&mut self, db: u16, key: &[u8], event: Event) {
        self.effects.event(db, key, event);
        if self.runs_event_rules() {
            self.capture(db, key, event, Shown::Present);
        }
    }

    /// Announces the event that has removed an item.
    #[inline]
    pub(crate) fn announce_removal(&mut self, db: u16, item: &Item, event: Event) {
        self.effects.event(db, item.key(), event);
        if self.runs_event_rules() {
            self.capture(db, item.key(), event, Shown::Last(item));
        }
    }

    /// Announces that an item has expired and was removed. It may have expired because all its fields have.
    pub(crate) fn announce_expiry(&mut self, db: u16, item: &Item) {
        if item.head().expire_at > self.now_ms {
            self.effects.changed(db, item.key());
            self.announce_removal(db, item, Event::ELEMENTS_EXPIRED);
            self.announce_removal(db, item, Event::generic("del"));
            return;
        }

        self.effects.expired(db, item.key());
        if self.runs_event_rules() {
            self.capture(db, item.key(), EXPIRED, Shown::Last(item));
        }
    }

    /// Tells the rules that a write is about to replace an expired key, while its value still exists.
    pub(crate) fn capture_replaced_expiry(&mut self, db: u16, place: Place<'_>) {
        if self.runs_event_rules()
            && let Some(item) = self.dbs[usize::from(db)].get(place).cloned()
        {
            self.capture(db, place.key, EXPIRED, Shown::Last(&item));
        }
    }

    #[inline(never)]
    fn capture(&mut self, db: u16, key: &[u8], event: Event, shown: Shown<'_>) {
        debug_assert!(
            event.class == 0 || EVENT_NAMES.split(' ').any(|name| name == event.name),
            "invariant: a rule can select each event ({})",
            event.name
        );
        let Self { view, script_use, effects, .. } = self;
        let rules = &script_use.event_rules;

        // The streams of rules cause no entries, which could go round forever.
        if let Some(rule) = rules.of_stream(db, key) {
            if !matches!(event.name, "xadd" | "xtrim") {
                effects.captured.push(rule.id, Capture::StreamChanged);
            }
            return;
        }

        // A key expires or is evicted only once, and that frees the memory of its value.
        let frees_value = event.class & (event::EXPIRED | event::EVICTED) != 0;

        for rule in rules.all().iter().filter(|rule| rule.matches(db, key, event)) {
            let has_room = frees_value || effects.captured.unpaid_bytes <= MAX_UNPAID_BYTES;
            let mut entry = EventEntry::of_key(key, event.name.as_bytes(), view.revision);
            match shown {
                _ if !rule.has_values => {}
                _ if !has_room => entry.push_missing_for_size(),
                Shown::Present => entry.push_value(view.dbs[usize::from(db)].get(view.place(key)), view.now_ms),
                Shown::Last(item) => entry.push_value(Some(item), 0),
            }
            effects.captured.push(rule.id, Capture::OfKey { bucket: view.bucket_number(key), entry });
        }
    }

    /// Tells the rules of a database that any of its keys may have changed.
    pub(crate) fn capture_for_database(&mut self, db: u16, event: &str) {
        let of_database = |rule: &&Rule| rule.db == db;
        for rule in self.script_use.event_rules.all().iter().filter(of_database) {
            self.effects
                .captured
                .push(rule.id, Capture::OfDatabase(EventEntry::of_database(event, self.view.revision)));
        }
    }

    /// Tells the rules that the shard evicts keys.
    pub(crate) fn capture_eviction(&mut self) {
        for rule in self.script_use.event_rules.all() {
            self.effects.captured.push(rule.id, Capture::Eviction);
        }
    }

    /// Charges the events of the unit's earlier commands, before the next write. A command cannot know its events in
    /// advance, and one byte of APPEND can cause an entry of 64 KB.
    ///
    /// # Errors
    /// If they exceed a limit. The next write must then not run.
    #[inline(never)]
    pub(crate) fn pay_for_events(&mut self) -> Result<(), CmdError> {
        let bytes = self.effects.captured.unpaid_bytes;

        // The commands of a pipeline do not depend on each other, so only the entry's budget limits them.
        let is_all_or_nothing = self.account.in_script || self.account.is_atomic;
        if !is_all_or_nothing && self.entry_budget.on_excess == OnExcess::Run {
            return Ok(());
        }

        let of_unit = if is_all_or_nothing { bytes } else { 0 };
        if of_unit > self.memory_left || !self.entry_budget.take(bytes + LEAST_BUDGET_BYTES) {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }

        self.entry_budget.give_back(LEAST_BUDGET_BYTES);
        self.memory_left -= of_unit;
        self.effects.captured.unpaid_bytes = 0;
        Ok(())
    }
}
