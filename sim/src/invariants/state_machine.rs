//! State machine safety: if a member has applied an entry at an index, no member ever applies a different one there
//! (Raft paper, figure 3 and section 5.4.3). Equal positions mean equal states, also after a snapshot (section 7) or a
//! restart. Group time never goes back.
//!
//! The first member that applies an entry defines the canonical history: the entry, and a digest of the whole keyspace
//! after it. All other applications, installed snapshots and recoveries must match it. Every entry carries a time and a
//! random seed, so two different entries never look alike.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate::shard::engine::Engine;
use quorate_keyspace::ShardTime;
use quorate_keyspace::{View, snapshot};

use crate::invariants::right_copy::Canary;
use crate::record::trace::{Kind, Lane, Trace};

pub const NAME: &str = "state machine safety";
pub const TIME: &str = "time never decreases";

struct Place {
    entry: u128,
    digest: u128,
    time: ShardTime,
}

/// The canonical history.
#[derive(Default)]
pub struct CanonicalHistory {
    places: Vec<Place>,
    /// Positions (number of applied entries) by the digest of their state.
    by_digest: BTreeMap<u128, Vec<usize>>,
}

impl CanonicalHistory {
    /// Number of applied entries.
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether the group's time has gone back.
    pub fn has_later_era(&self) -> bool {
        self.places.last().is_some_and(|last| last.time.era > 0)
    }
}

/// Encodes a whole state.
pub fn encode(view: &View) -> Vec<u8> {
    let mut bytes = view.header();
    let chunks: Vec<u128> = view.chunks().map(|(id, _)| id).collect();
    for chunk in chunks {
        bytes.extend_from_slice(&chunk.to_le_bytes());
        view.encode(chunk, &mut bytes);
    }
    bytes
}

/// Follows the engine of one process through the canonical history.
pub struct Replica {
    engine: Arc<Engine>,
    machine: usize,
    trace: Trace,
    /// The possible positions of this member; several if entries did not change the state.
    at: Mutex<Vec<usize>>,
    /// The last group time seen.
    time: Mutex<ShardTime>,
    /// Whether the run has a canary. Its damage is the subject of another oracle.
    has_canary: bool,
    /// The canary in the state that was last checked.
    canary: Mutex<Option<Canary>>,
}

impl Replica {
    pub fn new(engine: Arc<Engine>, machine: usize, trace: Trace, has_canary: bool) -> Self {
        let at = Mutex::new(vec![0]);
        Self { engine, machine, trace, at, time: Mutex::default(), has_canary, canary: Mutex::default() }
    }

    pub fn canary(&self) -> Option<Canary> {
        *self.canary.lock()
    }

    /// Returns the digest of the state as if its canary were right, and the group's time.
    fn digest(&self) -> (u128, ShardTime) {
        let view = self.engine.current();
        let mut bytes = encode(&view);
        if self.has_canary {
            *self.canary.lock() = Canary::correct(&mut bytes);
        }
        (snapshot::digest_of(&bytes), view.time())
    }

    /// Checks that group time never goes back within an era: an expired key must stay expired, whatever the process
    /// applies or installs.
    fn passes(&self, time: ShardTime) {
        let before = std::mem::replace(&mut *self.time.lock(), time);
        if before > time {
            self.violation(TIME, format!("the group's time decreased from {before:?} to {time:?}"));
        }
    }

    fn violation(&self, invariant: &'static str, text: String) {
        self.trace.violation(invariant, format!("machine {}: {text}", self.machine));
    }

    /// Checks the state after an entry. Returns true if no member has applied the entry before.
    pub fn applied(&self, canon: &mut CanonicalHistory, bytes: &[u8]) -> bool {
        let entry = snapshot::digest_of(bytes);
        let (digest, time) = self.digest();
        self.passes(time);
        let mut at = self.at.lock();
        let found = at.iter().copied().filter(|at| canon.places.get(*at).is_some_and(|p| p.entry == entry)).collect();
        let found: Vec<usize> = found;
        if let Some(position) = found.first() {
            let place = &canon.places[*position];
            if place.digest != digest {
                self.violation(NAME, format!("entry {position} produced a different state than on another member"));
            }
            *at = vec![position + 1];
            return false;
        }
        if !at.contains(&canon.places.len()) {
            let at = at.clone();
            self.violation(NAME, format!("applied another entry behind {at:?} than another member did"));
            return false;
        }
        if canon.places.last().is_some_and(|last| last.time > time) {
            self.violation(TIME, format!("entry {} decreased the group's time to {time:?}", canon.places.len()));
        }
        canon.places.push(Place { entry, digest, time });
        let position = canon.places.len();
        canon.by_digest.entry(digest).or_default().push(position);
        *at = vec![position];
        true
    }

    /// Records that the state was dropped. A repair may begin with an older one, which it shows to no client.
    pub fn dropped(&self) {
        *self.time.lock() = ShardTime::default();
        self.at.lock().clear();
        *self.canary.lock() = None;
    }

    /// Checks the state after a snapshot or checkpoint was installed.
    pub fn installed(&self, canon: &CanonicalHistory) {
        let (digest, time) = self.digest();
        self.passes(time);
        let mut found = canon.by_digest.get(&digest).cloned().unwrap_or_default();
        if found.is_empty() && self.engine.current().revision() == 0 {
            found.push(0);
        }
        let text = format!("has the state behind entry {found:?} of {}", canon.places.len());
        self.trace.record(Lane::Member(self.machine), Kind::Raft, text);
        if found.is_empty() {
            self.violation(NAME, "a snapshot or checkpoint holds a state that no member had".into());
        }
        *self.at.lock() = found;
    }
}
