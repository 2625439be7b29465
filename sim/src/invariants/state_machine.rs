//! State machine safety: if a member has applied an entry at an index, no member ever applies a different one there
//! (Raft paper, figure 3 and section 5.4.3). Equal positions mean equal states, also after a snapshot (section 7) or a
//! restart. Group time never goes back.
//!
//! The first member that applies an entry defines the canonical history: the entry, and a digest of the whole keyspace
//! after it. All other applications, installed snapshots and recoveries must match it. Every entry carries a time and a
//! random seed, so two different entries never look alike.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use quorate::engine::Engine;
use quorate::env::Env;
use quorate_keyspace::snapshot;
use quorate_raft::{ApplyError, Restore, StateMachine, View};

use crate::record::trace::Kind;
use crate::run::mutants::{Mutant, with_local_time};
use crate::workloads::queues;
use crate::world::machine::Machine;
use crate::world::process::SimEnv;

pub const NAME: &str = "state machine safety";
/// Offset of the group's secret hash seed in the header of a state (`keyspace/src/state/view.rs`).
const SECRET_AT: usize = 1;
pub const TIME: &str = "time never decreases";

struct Place {
    entry: u128,
    digest: u128,
    now_ms: u64,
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
}

/// Wraps the engine and checks every change against the canonical history.
pub struct CheckedEngine {
    engine: Arc<Engine>,
    machine: Arc<Machine>,
    /// The possible positions of this member; several if entries did not change the state.
    at: Mutex<Vec<usize>>,
    /// The last group time seen.
    now_ms: AtomicU64,
    /// For a mutant: the previous view.
    before: Mutex<Option<Arc<dyn View>>>,
}

/// For a mutant: a view that lacks its first chunk.
struct Lossy(Arc<dyn View>);

impl View for Lossy {
    fn header(&self) -> Vec<u8> {
        self.0.header()
    }

    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
        Box::new(self.0.chunks().skip(1))
    }

    fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        self.0.encode(chunk, out);
    }

    fn digest(&self, chunk: u128, buffer: &mut Vec<u8>) -> u128 {
        self.0.digest(chunk, buffer)
    }

    fn as_any(&self) -> &dyn std::any::Any {
        self.0.as_any()
    }
}

fn digest(engine: &Engine) -> (u128, u64) {
    let view = engine.current();
    let mut bytes = view.header();
    let chunks: Vec<u128> = view.chunks().map(|(id, _)| id).collect();
    for chunk in chunks {
        bytes.extend_from_slice(&chunk.to_le_bytes());
        view.encode(chunk, &mut bytes);
    }
    (snapshot::digest_of(&bytes), view.now_ms())
}

impl CheckedEngine {
    pub fn new(engine: Arc<Engine>, machine: Arc<Machine>) -> Self {
        Self { engine, machine, at: Mutex::new(vec![0]), now_ms: AtomicU64::new(0), before: Mutex::new(None) }
    }

    /// Checks that group time never goes back: an expired key must stay expired, whatever the process applies or
    /// installs.
    fn passes(&self, now_ms: u64) {
        let before = self.now_ms.swap(now_ms, Relaxed);
        if before > now_ms {
            self.violation(TIME, format!("the group's time decreased from {before} to {now_ms}"));
        }
    }

    fn violation(&self, invariant: &'static str, text: String) {
        self.machine.run.trace.violation(invariant, format!("machine {}: {text}", self.machine.number));
    }

    fn applied(&self, bytes: &Bytes) {
        let entry = snapshot::digest_of(bytes);
        let (digest, now_ms) = digest(&self.engine);
        self.passes(now_ms);
        let mut canon = self.machine.run.oracles.states.lock();
        let mut at = self.at.lock();
        let found = at.iter().copied().filter(|at| canon.places.get(*at).is_some_and(|p| p.entry == entry)).collect();
        let found: Vec<usize> = found;
        if let Some(position) = found.first() {
            let place = &canon.places[*position];
            if place.digest != digest {
                self.violation(NAME, format!("entry {position} produced a different state than on another member"));
            }
            *at = vec![position + 1];
            return;
        }
        if !at.contains(&canon.places.len()) {
            let at = at.clone();
            self.violation(NAME, format!("applied another entry behind {at:?} than another member did"));
            return;
        }
        if canon.places.last().is_some_and(|last| last.now_ms > now_ms) {
            self.violation(TIME, format!("entry {} decreased the group's time to {now_ms}", canon.places.len()));
        }
        let run = &self.machine.run;
        queues::read_entry(&mut run.oracles.queues.lock(), run.trace.now().as_nanos() as u64, bytes);
        canon.places.push(Place { entry, digest, now_ms });
        let position = canon.places.len();
        canon.by_digest.entry(digest).or_default().push(position);
        *at = vec![position];
    }

    fn installed(&self) {
        let (digest, now_ms) = digest(&self.engine);
        self.passes(now_ms);
        let canon = self.machine.run.oracles.states.lock();
        let mut found = canon.by_digest.get(&digest).cloned().unwrap_or_default();
        if found.is_empty() && self.engine.current().revision() == 0 {
            found.push(0);
        }
        self.machine.record(Kind::Raft, format!("has the state behind entry {found:?} of {}", canon.places.len()));
        if found.is_empty() {
            self.violation(NAME, "a snapshot or checkpoint holds a state that no member had".into());
        }
        *self.at.lock() = found;
    }
}

impl CheckedEngine {
    fn apply_by(
        &self,
        entry: &Bytes,
        want_replies: bool,
        apply: impl Fn(&Bytes) -> Option<Result<Vec<Bytes>, ApplyError>>,
    ) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let machine = &self.machine;
        let seldom =
            !want_replies && machine.run.plan.mutant.is_some() && madsim::rand::random::<u64>().is_multiple_of(200);
        if seldom && machine.has(Mutant::SkippedEntry) {
            self.applied(entry);
            return Some(Ok(Vec::new()));
        }
        if seldom && machine.has(Mutant::EntryAppliedTwice) {
            let _ = self.engine.apply(entry, false);
        }
        let replies = if machine.has(Mutant::LocalClockInApply) {
            apply(&with_local_time(entry, SimEnv::of(machine).wall_ms()))?
        } else {
            apply(entry)?
        };
        let Ok(mut replies) = replies else { return Some(replies) };
        if machine.has(Mutant::RepliesSwapped) && replies.len() > 1 {
            replies.rotate_left(1);
        }
        self.applied(entry);
        Some(Ok(replies))
    }
}

impl StateMachine for CheckedEngine {
    fn encode_batch(&self, units: &[Bytes], out: &mut BytesMut) {
        let at = out.len() + 1;
        self.engine.encode_batch(units, out);
        if self.machine.has(Mutant::CoarseClock)
            && let Some(Ok(time)) = out.get_mut(at..at + 8).map(<&mut [u8; 8]>::try_from)
        {
            let ms = u64::from_le_bytes(*time);
            *time = (ms - ms % 2000).to_le_bytes();
        }
    }

    fn apply(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        self.apply_by(entry, want_replies, |entry| Some(self.engine.apply(entry, want_replies)))
            .expect("it was applied")
    }

    fn apply_quickly(&self, entry: &Bytes, want_replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        self.apply_by(entry, want_replies, |entry| self.engine.apply_quickly(entry, want_replies))
    }

    fn apply_guarded(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        let replies = self.engine.apply_guarded(entry, want_replies)?;
        self.applied(entry);
        Ok(replies)
    }

    fn view(&self) -> Arc<dyn View> {
        let view = self.engine.view();
        if self.machine.has(Mutant::OldView) {
            return self.before.lock().replace(view.clone()).unwrap_or(view);
        }
        if self.machine.has(Mutant::ChunkLost) { Arc::new(Lossy(view)) } else { view }
    }

    fn restore(&self, header: &[u8], fast: bool) -> Result<Box<dyn Restore>, ApplyError> {
        let mut header = header.to_vec();
        if self.machine.has(Mutant::OrderLost)
            && let Some(byte) = header.get_mut(SECRET_AT)
        {
            // The order of keys depends on this secret.
            *byte ^= 1;
        }
        if self.machine.has(Mutant::TimeLost) {
            // After the secret come an irrelevant number and the time, both as variable-length integers of seven bits
            // per byte.
            let time = header.iter_mut().skip(SECRET_AT + 16).skip_while(|byte| **byte >= 0x80).skip(1);
            time.take_while(|byte| **byte >= 0x80).for_each(|byte| *byte = 0x80);
        }
        self.engine.restore(&header, fast)
    }

    fn install(&self, view: Arc<dyn View>) {
        self.engine.install(view);
        self.installed();
    }
}
