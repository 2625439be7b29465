//! Queries are linearizable reads of each document.
//!
//! A write is *visible* once it is acknowledged, or once a read has shown any of its documents. For each key, a read
//! must agree with a version that was not *superseded* when the read began. Two events supersede a visible version: a
//! write that began later becomes visible, or a later read finds the document gone. The second one covers expiry
//! without a clock.
//!
//! A query sees one instant of each shard, so it may show a part of a concurrent transaction. The pages of a cursor
//! together are one query, which has ended with the first page.

use std::collections::BTreeMap;

use crate::record::documents::{Document, Hit, Query, Ranking};

pub const NAME: &str = "queries are linearizable reads";
pub const SCAN: &str = "queries equal a scan";

/// The position of an event among those of its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(u64);

const NEVER: Moment = Moment(u64::MAX);

/// What a write does to a key.
#[derive(Clone, Debug)]
pub enum Change {
    Put(Document),
    /// The document may expire at any time.
    PutWithTtl(Document),
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId(usize);

/// A command or a transaction.
struct Write {
    sent: Moment,
    visible: Moment,
}

/// A state that a key has had, or may yet get.
struct Version {
    write: WriteId,
    document: Option<Document>,
    /// When a read has found that the key no longer has the document.
    gone: Moment,
}

/// The writes to the documents, and what reads have shown of them.
pub struct History {
    clock: u64,
    writes: Vec<Write>,
    keys: BTreeMap<String, Vec<Version>>,
    /// Sites merge their writes in no common order, so no version supersedes another.
    is_ordered: bool,
}

/// The write that has left all keys missing.
const START: WriteId = WriteId(0);

impl Default for History {
    fn default() -> Self {
        let start = Write { sent: Moment(0), visible: Moment(0) };
        Self { clock: 0, writes: vec![start], keys: BTreeMap::new(), is_ordered: true }
    }
}

impl History {
    /// It checks only that hits are documents that were written, and match their query.
    pub fn of_sites() -> Self {
        Self { is_ordered: false, ..Self::default() }
    }

    /// A history that allows exactly these documents.
    pub fn of_scan(documents: &BTreeMap<String, Document>) -> Self {
        let mut history = Self::default();
        let changes = documents.iter().map(|(key, document)| (key.clone(), Change::Put(document.clone())));
        let write = history.send(&Vec::from_iter(changes));
        history.acknowledge(write);
        history
    }

    /// A moment after all earlier ones.
    pub fn now(&mut self) -> Moment {
        self.clock += 1;
        Moment(self.clock)
    }

    /// Records a write of different keys. Until its outcome is known, it may take effect at any later time.
    pub fn send(&mut self, changes: &[(String, Change)]) -> WriteId {
        let write = WriteId(self.writes.len());
        let sent = self.now();
        self.writes.push(Write { sent, visible: NEVER });

        let version = |write, document: Option<&Document>| Version { write, document: document.cloned(), gone: NEVER };
        for (key, change) in changes {
            let versions = self.keys.entry(key.clone()).or_insert_with(|| vec![version(START, None)]);
            match change {
                Change::Put(document) => versions.push(version(write, Some(document))),
                Change::PutWithTtl(document) => versions.extend([version(write, Some(document)), version(write, None)]),
                Change::Delete => versions.push(version(write, None)),
            }
        }
        write
    }

    pub fn acknowledge(&mut self, write: WriteId) {
        let now = self.now();
        let visible = &mut self.writes[write.0].visible;
        if self.is_ordered {
            *visible = now.min(*visible);
        }
    }

    /// Forgets a write that has certainly failed.
    pub fn reject(&mut self, write: WriteId) {
        self.keys.values_mut().for_each(|versions| versions.retain(|version| version.write != write));
    }

    /// Checks a read of one key that has just returned this version.
    pub fn check_read(&mut self, began: Moment, key: &str, shown: Option<&str>) -> Result<(), String> {
        match shown {
            Some(name) => self.check_shown(began, key, name).map(drop),
            None => self.check_omitted(began, key, |_| true),
        }
    }

    /// Checks a query that has just returned these hits.
    pub fn check_query(&mut self, began: Moment, query: &Query, hits: &[Hit]) -> Result<(), String> {
        let mut shown = BTreeMap::new();
        let mut distances = Vec::new();
        for Hit { key, version } in hits {
            let document = self.check_shown(began, key, version)?;
            if !query.filter.matches(&document) {
                return Err(format!("{document:?} does not match"));
            }

            distances.extend(query.ranking.iter().map(|ranking| ranking.distance(&document)));
            if shown.insert(key, document).is_some() {
                return Err(format!("{key} appears twice"));
            }
        }
        if query.ranking.as_ref().is_some_and(|ranking| hits.len() > ranking.count || !distances.is_sorted()) {
            return Err(format!("the hits have the distances {distances:?}"));
        }

        let farthest = distances.last().copied().unwrap_or(0);
        let has_room_for = |ranking: &Ranking, document: &Document| {
            hits.len() < ranking.count || ranking.is_exact() && ranking.distance(document) < farthest
        };
        let is_due = |document: &Document| {
            query.filter.matches(document) && query.ranking.iter().all(|ranking| has_room_for(ranking, document))
        };
        let omitted: Vec<String> = self.keys.keys().filter(|key| !shown.contains_key(key)).cloned().collect();
        omitted.iter().try_for_each(|key| self.check_omitted(began, key, is_due))
    }

    /// Checks the hits of all pages of a cursor. Its first page had arrived at `opened`.
    pub fn check_cursor(&mut self, began: Moment, opened: Moment, query: &Query, hits: &[Hit]) -> Result<(), String> {
        for Hit { key, version: name } in hits {
            let is_late = |version: &Version| {
                let is_shown = version.document.as_ref().is_some_and(|document| document.version == *name);
                is_shown && self.writes[version.write.0].sent > opened
            };
            if self.keys.get(key).is_some_and(|versions| versions.iter().any(is_late)) {
                return Err(format!("{key} has the version {name}, which was written after the first page"));
            }
        }
        self.check_query(began, query, hits)
    }

    fn check_shown(&mut self, began: Moment, key: &str, name: &str) -> Result<Document, String> {
        let is_shown = |document: &Document| document.version == name;
        let found = self.possible(began, key).find_map(|version| {
            let document = version.document.clone().filter(is_shown)?;
            Some((version.write, document))
        });
        let Some((write, document)) = found else {
            return Err(format!("{key} has the version {name}, but {}", self.describe(began, key)));
        };

        self.acknowledge(write);
        self.mark_gone(began, key, |other| !is_shown(other));
        Ok(document)
    }

    /// `is_due` says whether the read would have shown a document.
    fn check_omitted(&mut self, began: Moment, key: &str, is_due: impl Fn(&Document) -> bool) -> Result<(), String> {
        let was_written = self.keys.contains_key(key);
        if was_written && self.possible(began, key).all(|version| version.document.as_ref().is_some_and(&is_due)) {
            return Err(format!("{key} is missing, but {}", self.describe(began, key)));
        }

        self.mark_gone(began, key, is_due);
        Ok(())
    }

    /// The versions that nothing had superseded at that moment.
    fn possible(&self, began: Moment, key: &str) -> impl Iterator<Item = &Version> {
        let versions = self.keys.get(key).map_or(&[][..], Vec::as_slice);
        let writes = versions.iter().map(|version| &self.writes[version.write.0]);
        let latest = writes.filter(|write| write.visible < began).map(|write| write.sent).max().unwrap_or(Moment(0));
        versions.iter().filter(move |version| self.writes[version.write.0].visible >= latest && version.gone > began)
    }

    fn mark_gone(&mut self, began: Moment, key: &str, is_gone: impl Fn(&Document) -> bool) {
        let now = self.now();
        for version in self.keys.get_mut(key).into_iter().flatten() {
            let was_visible = self.writes[version.write.0].visible < began;
            if was_visible && version.document.as_ref().is_some_and(&is_gone) {
                version.gone = version.gone.min(now);
            }
        }
    }

    fn describe(&self, began: Moment, key: &str) -> String {
        let documents = self.possible(began, key).map(|version| &version.document);
        format!("it must be one of {:?}", Vec::from_iter(documents))
    }
}
