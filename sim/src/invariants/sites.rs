//! Sites converge, and lose no write of a site that remains.
//!
//! After each entry, every key equals the value of its shadow, and the value that the [oracle](super::site_oracle)
//! expects. The oracle reads commands from the log. It never reads a page: when a cursor advances, the site must have
//! everything that the peer had seen of that bucket at that revision. That holds while each bucket of a round fits into
//! one page, so runs with small pages check the [causal order](causal_order) instead. Nor does the oracle read the
//! copies of a transaction across shards. It runs the commands itself, on each key when its shard commits.
//!
//! The clients' side is checked separately. Each [`Increment`] adds to its own digit of a counter, so the final sum
//! shows how often it has counted.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::entry::adoptions_of;
use quorate_keyspace::inspect::{self, CommandFacts, UnitFacts};
use quorate_keyspace::sites::{Contents, Cursor, Kind, Sites};
use quorate_keyspace::{
    ALL_BUCKETS, ApplyOptions, Buckets, CallReply, Keyspace, Obstacle, Parcel, TransactionId, View, bucket_of, slot_of,
};

use super::causal_order::{self, Causes};
use super::site_commands::{self, Write};
use super::site_oracle::{Datum, LIST, Oracle, Place, Seen, id_text};
use crate::record::trace::Trace;

pub const SHADOWS: &str = "keys equal their shadows";
pub const RULES: &str = "sites follow the conflict rules";
pub const EXPIRY: &str = "expiry waits for all sites";
pub const CONVERGENCE: &str = "sites converge and collect their tombstones";
pub const INCREMENTS: &str = "acknowledged increments count once";
pub const DELIVERY: &str = "consumer groups at sites deliver each entry";
pub const CONFIRMED: &str = "WAITSITES counts only sites that have the write";
pub const VERIFIED: &str = "a comparison of sites finds no difference";

/// Maximum time for the sites to join without faults, or to converge after them. It includes a replaced site.
pub const SETTLED: Duration = Duration::from_secs(60);
/// The sites must stay converged for this time, which is longer than the interval of rounds.
pub const STAYS: Duration = Duration::from_millis(2500);

/// The oracle covers the keys that begin with this text.
pub const PREFIX: &str = "s:";
/// The keys of JSON documents begin with this text. The tests of `keyspace` compare documents with the oracle.
pub const DOCUMENTS: &str = "json:";
/// The number of increments of one counter. Each has a digit in base 4.
const DIGITS: usize = 30;

/// An invariant, and how it was violated.
type Failure = (&'static str, String);

/// What a client knows about its increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Increment {
    /// With the id of the site, unless that changed during the request.
    Acknowledged(Option<u16>),
    /// WAITSITES has counted a peer.
    Confirmed,
    Failed,
    Unknown,
}

/// The key and the amount of the nth increment. Every third counter is a JSON document.
pub fn digit_of(nth: usize) -> (String, i64) {
    let counter = nth / DIGITS;
    let prefix = if counter % 3 == 1 { DOCUMENTS } else { PREFIX };
    (format!("{prefix}sum:{counter}"), 1 << (2 * (nth % DIGITS)))
}

fn bucket(key: impl AsRef<[u8]>) -> Buckets {
    bucket_of(slot_of(key.as_ref()))
}

fn owns(shard: &View, key: impl AsRef<[u8]>) -> bool {
    shard.layout().buckets & bucket(key) != 0
}

/// The states of all shards of a cluster, including deleted ones.
pub struct Shards(pub Vec<View>);

impl Shards {
    pub fn owner(&self, key: &[u8]) -> Option<&View> {
        self.0.iter().find(|shard| owns(shard, key))
    }

    fn contents(&self, key: &[u8]) -> Option<Contents> {
        self.owner(key)?.contents(0, key)
    }

    /// How often the nth increment counts. `None` while its bucket moves.
    pub fn times_counted(&self, nth: usize) -> Option<i64> {
        let (key, amount) = digit_of(nth);
        let stored = self.owner(key.as_bytes())?.contents(0, key.as_bytes());
        let sum = stored.and_then(|stored| str::from_utf8(&stored.elements.first()?.1).ok()?.parse::<i64>().ok());
        Some(sum.unwrap_or(0) / amount % 4)
    }

    /// Whether this site knows that all its peers merge documents by path.
    pub fn merge_paths(&self) -> bool {
        self.current().all(|shard| shard.sites().is_some_and(Sites::merge_paths))
    }

    /// The shards that must know the list of sites.
    fn current(&self) -> impl Iterator<Item = &View> {
        self.0.iter().filter(|shard| shard.layout().is_home || shard.layout().buckets != 0)
    }

    fn id(&self) -> Option<u16> {
        self.current().next()?.sites().map(Sites::own)
    }
}

/// The writes of all sites of a run.
#[derive(Default)]
pub struct History {
    pub increments: Vec<Increment>,
    /// The sites that have left without `--force`, so that a peer has all their writes.
    pub delivered: BTreeSet<u16>,
    /// Whether a key can arrive before the cursor of its bucket advances, which the oracle cannot follow.
    pub has_small_pages: bool,
    causes: Causes,
    oracle: Oracle,
    keys: BTreeSet<String>,
    /// For each site and bucket: its revisions, each with what it had then seen of the keys that the entry has touched.
    journals: BTreeMap<(u16, Buckets), Vec<(u64, Seen)>>,
    /// What coordinators have done to copies of keys whose shards have not committed yet.
    decided: Vec<(TransactionId, Write)>,
    /// The number of commands. It replaces the revision in list positions, which needs only to rise.
    commands: u64,
    /// A `FLUSHALL` that the operator sent before a join has run after it.
    pub was_flushed: bool,
    /// The entries that a consumer has tried to acknowledge.
    pub finished_jobs: BTreeSet<String>,
    has_failed: bool,
}

impl History {
    /// Checks an entry that was applied for the first time. Reports only the first failure, because later ones follow
    /// from it.
    pub fn applied(&mut self, before: &View, entry: &Bytes, after: &View, shards: &Shards, trace: &Trace) {
        if !self.has_failed
            && let Err((invariant, text)) = self.check_entry(before, entry, after, shards)
        {
            self.has_failed = true;
            trace.violation(invariant, format!("at revision {}: {text}", after.revision()));
        }
    }

    fn check_entry(&mut self, before: &View, entry: &Bytes, after: &View, shards: &Shards) -> Result<(), Failure> {
        let Some(own) = after.sites().map(Sites::own) else { return Ok(()) };
        after.check_shadows().map_err(|why| (SHADOWS, why))?;
        if after.sites().is_some_and(|sites| sites.list().iter().any(|site| sites.is_rolled_back(site.id))) {
            return Err((CONVERGENCE, "a site counts as rolled back, although no disk was".into()));
        }
        // The order of commands, merges and expiry within the entry matters, so a copy shows the state after each unit.
        let (mut copy, states) = (Keyspace::from_view(before), RefCell::new(vec![before.clone()]));
        if let Some(number) = adoptions_of(entry).map(|of| of.number).find(|number| copy.needs_parcel(*number)) {
            let released = shards.0.iter().find_map(|source| source.released(number));
            copy.offer(Parcel::of(number, &released.expect("the source keeps its buckets until they are adopted")));
        }
        let keep = |view: &View| states.borrow_mut().push(view.clone());
        let options = ApplyOptions { replies: true, after_unit: Some(&keep), ..ApplyOptions::default() };
        let replies = copy.apply_with(entry, options).expect("an applied entry is valid").replies;
        let units = inspect::read_entry(entry).expect("an applied entry is valid").units;
        let (states, mut touched) = (states.into_inner(), BTreeSet::new());
        for (nth, (unit, reply)) in units.iter().zip(replies).enumerate() {
            let (old, new) = (&states[nth], &states[nth + 1]);
            if Obstacle::of(&reply).is_some() || CallReply::decode(reply) == CallReply::Stale {
                continue;
            }
            match inspect::read_commit(entry, nth, old) {
                Some((id, now_ms, commands)) => self.read_commands(old, id, now_ms, &commands, &mut touched),
                None => self.read_unit(old, unit, new, &mut touched)?,
            }
        }
        if !self.was_flushed {
            self.causes.check(after).map_err(|why| (causal_order::NAME, why))?;
        }
        if self.has_small_pages {
            return Ok(());
        }
        for key in self.keys.iter().filter(|key| owns(after, key)) {
            let stored = after.contents(0, key.as_bytes());
            if touched.contains(key) || !owns(before, key) || stored != before.contents(0, key.as_bytes()) {
                self.compare(own, key, stored)?;
            }
        }
        for key in touched {
            let seen = self.oracle.seen(own, &[&key]);
            self.journals.entry((own, bucket(key))).or_default().push((after.revision(), seen));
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
            UnitFacts::Commands { commands, .. } => self.read_commands(old, 0, at.now_ms, commands, touched),
            _ if self.has_small_pages => {}
            UnitFacts::Expire(named) => {
                let named: BTreeSet<&str> = named.iter().filter_map(|(_, key)| str::from_utf8(key).ok()).collect();
                for key in named.into_iter().filter(|key| key.starts_with(PREFIX)) {
                    if let (Some(gone), None) = (old.contents(0, key.as_bytes()), new.contents(0, key.as_bytes())) {
                        self.check_expiry(at, sites, key, gone.expiry)?;
                        self.oracle.remove(at, key);
                    }
                    let has_ttl = |view: &View| view.paths(0, key.as_bytes()).contains(&(Kind::Expiry, vec![], true));
                    if has_ttl(old) && !has_ttl(new) {
                        self.oracle.cancel_ttl(at, key);
                    }
                    touched.insert(key.to_owned());
                }
            }
            UnitFacts::Evict(named) => {
                let named = named.iter().filter_map(|(_, key)| str::from_utf8(key).ok());
                let is_gone = |key: &&str| key.starts_with(PREFIX) && new.contents(0, key.as_bytes()).is_none();
                for key in named.filter(is_gone) {
                    self.oracle.remove(at, key);
                    touched.insert(key.to_owned());
                }
            }
            UnitFacts::Link(..) => {
                for (peer, bucket) in Vec::from_iter(self.journals.keys().copied()) {
                    let cursors = [old_sites, sites].map(|sites| sites.cursor_in(peer, bucket).unwrap_or_default());
                    if cursors[0].revision < cursors[1].revision {
                        self.deliver(peer, bucket, at, cursors, touched);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Passes the commands of a unit, or of a shard's part in a transaction, to the oracle.
    fn read_commands(
        &mut self,
        shard: &View,
        id: TransactionId,
        now_ms: u64,
        commands: &[CommandFacts],
        touched: &mut BTreeSet<String>,
    ) {
        let Some(sites) = shard.sites().filter(|_| shard.read_only().is_none()) else { return };
        let at = |revision| Place { site: sites.own(), now_ms, revision };
        // What LMOVE pushes depends on the commands before it, also on those for keys of other shards.
        let has_moves = commands.iter().skip(1).any(|(_, args)| args[0].eq_ignore_ascii_case(b"LMOVE"));
        let mut draft = has_moves.then(|| self.oracle.clone());
        for (_, args) in commands {
            let mut words: Vec<&str> = args.iter().map(|arg| str::from_utf8(arg).unwrap_or_default()).collect();
            self.causes.record(sites.own(), shard, &words);
            if words[0].eq_ignore_ascii_case("FLUSHALL") {
                self.was_flushed = true;
                words = ["FLUSH"]
                    .into_iter()
                    .chain(self.keys.iter().map(String::as_str).filter(|key| owns(shard, key)))
                    .collect();
            }
            if self.has_small_pages {
                continue;
            }
            let writes = site_commands::split(draft.as_ref().unwrap_or(&self.oracle), at(0), &words);
            for write in writes.into_iter().filter(|write| write[1].starts_with(PREFIX)) {
                if let Some(draft) = &mut draft {
                    self.commands += 1;
                    site_commands::run(draft, at(self.commands), &write);
                }
                self.decided.push((id, write));
            }
        }
        for (_, write) in self.decided.extract_if(.., |(of, write)| *of == id && owns(shard, &write[1])) {
            self.commands += 1;
            site_commands::run(&mut self.oracle, at(self.commands), &write);
            self.keys.insert(write[1].clone());
            touched.insert(write[1].clone());
        }
    }

    /// A site's cursor for a peer and a bucket has advanced.
    fn deliver(
        &mut self,
        peer: u16,
        bucket: Buckets,
        at: Place,
        [from, to]: [Cursor; 2],
        touched: &mut BTreeSet<String>,
    ) {
        let journal = &self.journals[&(peer, bucket)];
        let site = at.site;
        let after = |cursor: Cursor| journal.partition_point(|(at, _)| *at <= cursor.revision);
        let mut sent = Seen::new();
        for (key, paths) in journal[after(from)..after(to)].iter().rev().flat_map(|(_, seen)| seen) {
            sent.entry(key.clone()).or_insert_with(|| paths.clone());
        }
        let keys: Vec<&str> = sent.keys().map(String::as_str).collect();
        let known = self.oracle.seen(site, &keys);
        self.oracle.deliver(at, &sent, to.time_ms, |_, _| true);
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
                    Datum::LastId(id) => id_text(*id),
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
    pub fn check_increments(&self, sites: &[Shards], trace: &Trace) {
        let remains = |id: u16| self.delivered.contains(&id) || sites.iter().any(|site| site.id() == Some(id));
        for (nth, increment) in self.increments.iter().enumerate() {
            let (key, amount) = digit_of(nth);
            let times = sites[0].times_counted(nth).unwrap_or(0);
            let allowed = match *increment {
                Increment::Acknowledged(Some(id)) if remains(id) && !self.was_flushed => 1..=1,
                Increment::Confirmed if !self.was_flushed => 1..=1,
                Increment::Acknowledged(_) | Increment::Confirmed | Increment::Unknown => 0..=1,
                Increment::Failed => 0..=0,
            };
            if !allowed.contains(&times) {
                return trace
                    .violation(INCREMENTS, format!("INCRBY {key} {amount} ({increment:?}) counts {times} times"));
            }
        }
    }
}

/// Checks that the sites know exactly each other, have each other's changes up to these states, and are equal. Only the
/// shadows of their keys may remain.
pub fn check_converged(all: &[Shards], written: &BTreeMap<u16, Shards>) -> Result<(), String> {
    let ids: BTreeSet<u16> = all.iter().filter_map(Shards::id).collect();
    for (number, site) in all.iter().enumerate() {
        if site.current().fold(0, |buckets, shard| buckets | shard.layout().buckets) != ALL_BUCKETS {
            return Err(format!("site {number} moves buckets"));
        }
        site.current()
            .try_for_each(|shard| check_shard(shard, &ids, written))
            .map_err(|why| format!("site {number} {why}"))?;
        let mut keys = site.current().chain(all[0].current()).flat_map(|shard| shard.stored_keys(0, 0, 1 << 20).0);
        if let Some(key) = keys.find(|key| site.contents(key) != all[0].contents(key)) {
            return Err(format!("the sites 0 and {number} differ in {}", key.escape_ascii()));
        }
    }
    Ok(())
}

fn check_shard(shard: &View, ids: &BTreeSet<u16>, written: &BTreeMap<u16, Shards>) -> Result<(), String> {
    let sites = shard.sites().ok_or("has left")?;
    let known: BTreeSet<u16> = sites.peers().map(|peer| peer.id).chain([sites.own()]).collect();
    if known != *ids {
        return Err(format!("knows the sites {known:?}, and not {ids:?}"));
    }
    for (peer, theirs) in written.iter().flat_map(|(peer, shards)| shards.current().map(|theirs| (*peer, theirs))) {
        let (shared, revision) = (shard.layout().buckets & theirs.layout().buckets, theirs.revision());
        if shared != 0 && sites.cursor_in(peer, shared).is_some_and(|cursor| cursor.revision < revision) {
            return Err(format!("lacks revision {revision} of the site with the id {peer}"));
        }
    }
    let counts = shard.site_counts();
    if counts.tombstones > 0 || counts.shadows != shard.keys() || shard.has_locks() {
        return Err(format!("has {} keys, {} locks, and {counts:?}", shard.keys(), shard.lock_holders().count()));
    }
    Ok(())
}
