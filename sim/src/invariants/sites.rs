//! Sites converge, and lose no write of a site that remains.
//!
//! After each entry, every key equals the value of its shadow, and the value that the [oracle](super::site_oracle) expects.
//! The oracle reads commands from the log. It never reads a page: when a cursor advances, the site must have everything that
//! the peer had seen at that revision. That holds while each round fits into one page.
//!
//! The clients' side is checked separately. Each [`Increment`] adds to its own digit of a counter, so the final sum shows how
//! often it has counted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::entry::without_unit;
use quorate_keyspace::inspect::{self, UnitFacts};
use quorate_keyspace::sites::{Contents, Kind, Sites};
use quorate_keyspace::{CallReply, Keyspace, View};

use super::site_oracle::{Datum, LIST, Oracle, Place, Seen};
use crate::record::trace::Trace;

pub const SHADOWS: &str = "keys equal their shadows";
pub const RULES: &str = "sites follow the conflict rules";
pub const EXPIRY: &str = "expiry waits for all sites";
pub const CONVERGENCE: &str = "sites converge and collect their tombstones";
pub const INCREMENTS: &str = "acknowledged increments count once";

/// Maximum time for the sites to join without faults, or to converge after them. It includes a replaced site.
pub const SETTLED: Duration = Duration::from_secs(60);
/// The sites must stay converged for this time, which is longer than the interval of rounds.
pub const STAYS: Duration = Duration::from_millis(2500);

/// The oracle covers the keys that begin with this text.
pub const PREFIX: &str = "s:";
/// The number of increments of one counter. Each has a digit in base 4.
const DIGITS: usize = 30;

/// An invariant, and how it was violated.
type Failure = (&'static str, String);

/// What a client knows about its increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Increment {
    /// With the id of the site, unless that changed during the request.
    Acknowledged(Option<u16>),
    Failed,
    Unknown,
}

/// The key and the amount of the nth increment.
pub fn digit_of(nth: usize) -> (String, i64) {
    (format!("{PREFIX}sum:{}", nth / DIGITS), 1 << (2 * (nth % DIGITS)))
}

/// The writes of all sites of a run.
#[derive(Default)]
pub struct History {
    pub increments: Vec<Increment>,
    /// The sites that have left without `--force`, so that a peer has all their writes.
    pub delivered: BTreeSet<u16>,
    oracle: Oracle,
    keys: BTreeSet<String>,
    /// For each site: its revisions, each with what it had then seen of the keys that the entry has touched.
    journals: BTreeMap<u16, Vec<(u64, Seen)>>,
    /// The number of commands. It replaces the revision in list positions, which needs only to rise.
    commands: u64,
    /// A `FLUSHALL` that the operator sent before a join has run after it.
    was_flushed: bool,
    has_failed: bool,
}

impl History {
    /// Checks an entry that was applied for the first time. Reports only the first failure, because later ones follow from it.
    pub fn applied(&mut self, before: &View, entry: &Bytes, after: &View, trace: &Trace) {
        if !self.has_failed
            && let Err((invariant, text)) = self.check_entry(before, entry, after)
        {
            self.has_failed = true;
            trace.violation(invariant, format!("at revision {}: {text}", after.revision()));
        }
    }

    fn check_entry(&mut self, before: &View, entry: &Bytes, after: &View) -> Result<(), Failure> {
        let Some(own) = after.sites().map(Sites::own) else { return Ok(()) };
        after.check_shadows().map_err(|why| (SHADOWS, why))?;
        // The order of commands, merges and expiry within the entry matters, so a copy applies one unit at a time.
        let units = inspect::read_entry(entry).expect("an applied entry is valid").units;
        let (mut copy, mut touched) = (Keyspace::from_view(before), BTreeSet::new());
        for (nth, unit) in units.iter().enumerate() {
            let mut others = (0..units.len()).filter(|other| *other != nth);
            let alone = others.try_fold(entry.clone(), |rest, other| without_unit(&rest, other));
            let old = copy.view();
            let mut replies = alone.and_then(|alone| copy.apply(&alone, true)).expect("an applied entry is valid");
            if CallReply::decode(replies.swap_remove(nth)) != CallReply::Stale {
                self.read_unit(&old, unit, &copy.view(), &mut touched)?;
            }
        }
        for key in &self.keys {
            let stored = after.contents(0, key.as_bytes());
            if touched.contains(key) || stored != before.contents(0, key.as_bytes()) {
                self.compare(own, key, stored)?;
            }
        }
        if !touched.is_empty() {
            let seen = self.oracle.seen(own, &touched.iter().map(String::as_str).collect::<Vec<_>>());
            self.journals.entry(own).or_default().push((after.revision(), seen));
        }
        Ok(())
    }

    /// Passes a unit to the oracle, and adds the keys of which the site may have seen more.
    fn read_unit(
        &mut self,
        old: &View,
        unit: &UnitFacts,
        new: &View,
        touched: &mut BTreeSet<String>,
    ) -> Result<(), Failure> {
        let (Some(old_sites), Some(sites)) = (old.sites(), new.sites()) else { return Ok(()) };
        let at = Place { site: sites.own(), now_ms: new.now_ms(), revision: 0 };
        match unit {
            UnitFacts::Commands { commands, .. } if old.read_only().is_none() => {
                for (_, args) in commands {
                    let words: Vec<&str> = args.iter().map(|arg| str::from_utf8(arg).unwrap_or_default()).collect();
                    self.read_command(at, &words, touched);
                }
            }
            UnitFacts::Expire(named) => {
                let named: BTreeSet<&str> = named.iter().filter_map(|(_, key)| str::from_utf8(key).ok()).collect();
                for key in named.into_iter().filter(|key| key.starts_with(PREFIX)) {
                    if let (Some(gone), None) = (old.contents(0, key.as_bytes()), new.contents(0, key.as_bytes())) {
                        self.check_expiry(at, sites, key, gone.expiry)?;
                        self.oracle.command(at, "DEL", key, &[]);
                    }
                    let has_ttl = |view: &View| view.paths(0, key.as_bytes()).contains(&(Kind::Expiry, vec![], true));
                    if has_ttl(old) && !has_ttl(new) {
                        self.oracle.cancel_ttl(at, key);
                    }
                    touched.insert(key.to_owned());
                }
            }
            _ => {
                for peer in sites.peers() {
                    let cursor = |sites: &Sites| sites.cursor(peer.id).map_or(0, |cursor| cursor.revision);
                    self.deliver(peer.id, at.site, (cursor(old_sites), cursor(sites)), touched);
                }
            }
        }
        Ok(())
    }

    /// Translates a command of `workloads/sites.rs` for the oracle.
    fn read_command(&mut self, at: Place, words: &[&str], touched: &mut BTreeSet<String>) {
        let name = words.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
        if name == "FLUSHALL" {
            self.was_flushed = true;
            self.keys.clone().iter().for_each(|key| self.read_command(at, &["DEL", key.as_str()], touched));
        }
        let Some(key) = words.get(1).copied().filter(|key| key.starts_with(PREFIX)) else { return };
        self.commands += 1;
        let at = Place { revision: self.commands, ..at };
        match (name.as_str(), &words[2..]) {
            ("SET", &[value, _, ms]) => self.oracle.command(at, "SETEX", key, &[value, ms]),
            ("PEXPIRE", args) => self.oracle.command(at, "EXPIRE", key, args),
            ("ZADD" | "ZINCRBY", &[score, member]) => self.oracle.command(at, &name, key, &[member, score]),
            ("LINSERT", &[_, pivot, value]) => {
                let list = self.oracle.expected(at.site, key).filter(|old| old.kind == LIST && old.expiry > at.now_ms);
                let pivot = Datum::Text(pivot.to_owned());
                let index = list.and_then(|list| list.elements.values().position(|element| *element == pivot));
                // Without the pivot, the command only removes an expired key.
                let index = index.unwrap_or(usize::MAX).to_string();
                self.oracle.command(at, "LINSERT", key, &[index.as_str(), value]);
            }
            ("GET", _) => return,
            (name, args) => self.oracle.command(at, name, key, args),
        }
        self.keys.insert(key.to_owned());
        touched.insert(key.to_owned());
    }

    /// A site's cursor for a peer has advanced from one revision to another.
    fn deliver(&mut self, peer: u16, site: u16, (from, to): (u64, u64), touched: &mut BTreeSet<String>) {
        let journal = self.journals.get(&peer).map(Vec::as_slice).unwrap_or_default();
        let after = |revision: u64| journal.partition_point(|(at, _)| *at <= revision);
        let mut sent = Seen::new();
        for (key, paths) in journal[after(from.min(to))..after(to)].iter().rev().flat_map(|(_, seen)| seen) {
            sent.entry(key.clone()).or_insert_with(|| paths.clone());
        }
        let keys: Vec<&str> = sent.keys().map(String::as_str).collect();
        let known = self.oracle.seen(site, &keys);
        self.oracle.deliver(site, &sent, |_, _| true);
        let news = self.oracle.seen(site, &keys).into_iter().filter(|(key, paths)| known.get(key) != Some(paths));
        touched.extend(news.map(|(key, _)| key));
    }

    /// No peer may have a write from before the expiry that the site lacks, because that write could extend the TTL.
    fn check_expiry(&self, at: Place, sites: &Sites, key: &str, expiry: u64) -> Result<(), Failure> {
        let authors: Vec<u16> = sites.list().iter().map(|site| site.id).collect();
        let unseen = sites.peers().map(|peer| self.oracle.earliest_unseen(at.site, peer.id, key, &authors));
        let horizon = unseen.fold(at.now_ms, u64::min);
        if horizon >= expiry {
            return Ok(());
        }
        Err((EXPIRY, format!("{key} expires at {expiry}, but the site has all its writes only before {horizon}")))
    }

    fn compare(&self, site: u16, key: &str, stored: Option<Contents>) -> Result<(), Failure> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let stored = stored.map(|Contents { kind, elements, expiry }| {
            let elements: Vec<(String, String)> =
                elements.iter().map(|(name, value, _)| (text(name), text(value))).collect();
            (kind as u8, elements, expiry)
        });
        let expected = self.oracle.expected(site, key).map(|value| {
            let element = |(name, datum): (&Vec<u8>, &Datum)| {
                let shown = match datum {
                    Datum::Int(number) => number.to_string(),
                    Datum::Text(text) => text.clone(),
                    other => format!("{other:?}"),
                };
                (if value.kind == LIST { String::new() } else { text(name) }, shown)
            };
            (value.kind, value.elements.iter().map(element).collect::<Vec<_>>(), value.expiry)
        });
        if stored == expected {
            return Ok(());
        }
        Err((RULES, format!("{key} is {stored:?}, but the oracle expects {expected:?}")))
    }

    /// Checks the counters in the converged sites. A removed site may lose the increments that it has not sent.
    pub fn check_increments(&self, views: &[View], trace: &Trace) {
        let remains = |id: u16| {
            self.delivered.contains(&id) || views.iter().any(|view| view.sites().is_some_and(|sites| sites.own() == id))
        };
        for (nth, increment) in self.increments.iter().enumerate() {
            let (key, amount) = digit_of(nth);
            let stored = views[0].contents(0, key.as_bytes());
            let sum = stored.and_then(|stored| str::from_utf8(&stored.elements.first()?.1).ok()?.parse::<i64>().ok());
            let times = sum.unwrap_or(0) / amount % 4;
            let allowed = match *increment {
                Increment::Acknowledged(Some(id)) if remains(id) && !self.was_flushed => 1..=1,
                Increment::Acknowledged(_) | Increment::Unknown => 0..=1,
                Increment::Failed => 0..=0,
            };
            if !allowed.contains(&times) {
                return trace
                    .violation(INCREMENTS, format!("INCRBY {key} {amount} ({increment:?}) counts {times} times"));
            }
        }
    }
}

/// Checks that the sites know exactly each other, have each other's changes up to these revisions, and are equal. Only the
/// shadows of their keys may remain.
pub fn check_converged(views: &[View], revisions: &BTreeMap<u16, u64>) -> Result<(), String> {
    let ids: BTreeSet<u16> = views.iter().filter_map(|view| view.sites().map(Sites::own)).collect();
    for (number, view) in views.iter().enumerate() {
        let sites = view.sites().ok_or_else(|| format!("site {number} has left"))?;
        let known: BTreeSet<u16> = sites.peers().map(|peer| peer.id).chain([sites.own()]).collect();
        if known != ids {
            return Err(format!("site {number} knows the sites {known:?}, and not {ids:?}"));
        }
        for (peer, revision) in revisions {
            if sites.cursor(*peer).is_some_and(|cursor| cursor.revision < *revision) {
                return Err(format!("site {number} lacks revision {revision} of the site with the id {peer}"));
            }
        }
        let counts = view.site_counts();
        if counts.tombstones > 0 || counts.shadows != view.keys() {
            return Err(format!("site {number} has {} keys, and {counts:?}", view.keys()));
        }
        let mut keys = [view, &views[0]].into_iter().flat_map(|view| view.stored_keys(0, 0, 1 << 20).0);
        if let Some(key) = keys.find(|key| view.contents(0, key) != views[0].contents(0, key)) {
            return Err(format!("the sites 0 and {number} differ in {}", key.escape_ascii()));
        }
    }
    Ok(())
}
