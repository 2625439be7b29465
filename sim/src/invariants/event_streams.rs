//! An event stream has each event of an acknowledged change exactly once, in the order of its key's changes. It may
//! also have those of changes with an unknown outcome, and has no others. The entry of a FLUSHDB separates the events
//! of the changes before it from those after it.
//!
//! One client makes all changes of a stream, one after the other, and each writes a value of its own.

use std::collections::{BTreeMap, BTreeSet};

pub const NAME: &str = "event streams";

/// What identifies an event: its key, its name and its value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Event {
    pub key: String,
    pub name: String,
    pub value: String,
}

/// An entry of the stream.
#[derive(Debug)]
pub enum Entry {
    OfKey { event: Event, revision: u64 },
    Flush,
}

/// Whether a change has happened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    Unknown,
}

/// The changes that a client has made, or may have made.
#[derive(Default)]
pub struct Changes {
    /// In their order, each with the number of flushes before it. That is `None` once a flush has an unknown outcome.
    acknowledged: Vec<(Event, Option<usize>)>,
    unknown: BTreeSet<Event>,
    flushes: usize,
    unknown_flushes: usize,
}

impl Changes {
    pub fn add(&mut self, event: Event, outcome: Outcome) {
        match outcome {
            Outcome::Acknowledged => {
                self.acknowledged.push((event, (self.unknown_flushes == 0).then_some(self.flushes)));
            }
            Outcome::Unknown => _ = self.unknown.insert(event),
        }
    }

    pub fn add_flush(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Acknowledged => self.flushes += 1,
            Outcome::Unknown => self.unknown_flushes += 1,
        }
    }

    /// Describes something that the stream lacks. It may still be on its way.
    pub fn first_missing(&self, entries: &[Entry]) -> Option<String> {
        let present = BTreeSet::from_iter(entries.iter().filter_map(Entry::event));
        if let Some((event, _)) = self.acknowledged.iter().find(|(event, _)| !present.contains(event)) {
            return Some(format!("the stream lacks {event:?}"));
        }

        let flushes = count_flushes(entries);
        (flushes < self.flushes).then(|| format!("the stream has {flushes} of {} flushes", self.flushes))
    }

    /// Checks the entries that the stream has.
    pub fn check(&self, entries: &[Entry]) -> Result<(), String> {
        if count_flushes(entries) > self.flushes + self.unknown_flushes {
            return Err("the stream has too many flushes".to_owned());
        }

        let acknowledged: BTreeMap<&Event, (usize, Option<usize>)> =
            self.acknowledged.iter().enumerate().map(|(at, (event, flushes))| (event, (at, *flushes))).collect();
        let mut seen = BTreeSet::new();
        let mut last_revisions = BTreeMap::new();
        let mut last_positions = BTreeMap::new();
        let mut flushes = 0;

        for entry in entries {
            let Entry::OfKey { event, revision } = entry else {
                flushes += 1;
                continue;
            };
            if !seen.insert(event) {
                return Err(format!("the stream has {event:?} twice"));
            }
            if last_revisions.insert(&event.key, *revision).is_some_and(|last| last > *revision) {
                return Err(format!("the revision of {event:?} has gone back to {revision}"));
            }

            let Some(&(position, flushes_before)) = acknowledged.get(event) else {
                if self.unknown.contains(event) {
                    continue;
                }
                return Err(format!("the stream has {event:?}, but that change has failed or was never made"));
            };
            if last_positions.insert(&event.key, position).is_some_and(|last| last > position) {
                return Err(format!("{event:?} follows the event of a later change"));
            }
            if flushes_before.is_some_and(|expected| expected != flushes) {
                return Err(format!("{event:?} follows {flushes} flushes, and not {flushes_before:?}"));
            }
        }
        Ok(())
    }
}

impl Entry {
    fn event(&self) -> Option<&Event> {
        if let Self::OfKey { event, .. } = self { Some(event) } else { None }
    }
}

fn count_flushes(entries: &[Entry]) -> usize {
    entries.iter().filter(|entry| matches!(entry, Entry::Flush)).count()
}
