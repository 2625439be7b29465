//! Wraps the server's engine: shows every change to the oracles, and injects the deliberate faults of the state
//! machine.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use quorate::env::Env;
use quorate::shard::engine::Engine;
use quorate_keyspace::inspect::{UnitFacts, read_entry};
use quorate_raft::{ApplyError, Integrity, MemoryLimit, Repairable, Restore, StateMachine, View};

use crate::invariants::memory::Contents;
use crate::invariants::queue_entries;
use crate::invariants::right_copy::{self, Holder};
use crate::invariants::state_machine::Replica;
use crate::plan::mutant::Mutant;
use crate::record::coverage;
use crate::record::trace::Kind;
use crate::world::context::Context;
use crate::world::env::SimEnv;
use crate::world::machine::Machine;
use crate::world::{canary, damage};

/// Offset of the group's secret hash seed in the header of a state (`keyspace/src/state/view.rs`).
const SECRET_AT: usize = 1;

pub struct CheckedEngine {
    engine: Arc<Engine>,
    machine: Arc<Machine>,
    shard: String,
    replica: Replica,
    /// For a mutant: the previous view.
    before: Mutex<Option<Arc<dyn View>>>,
    /// The number of the machine's kept files when the replica gave up its state for a digest.
    files_before: Mutex<Option<usize>>,
    /// Texts that contain the verdicts about earlier states of the replica: those that an earlier process has left on
    /// the disk, and those for which this one has dropped a state already.
    earlier_verdicts: Mutex<Vec<String>>,
}

impl CheckedEngine {
    pub fn new(shard: &str, engine: Arc<Engine>, machine: Arc<Machine>) -> Self {
        *machine.engine.lock() = Arc::downgrade(&engine);
        let Context { trace, plan, .. } = &*machine.context;
        let replica = Replica::new(engine.clone(), machine.number, trace.clone(), plan.has_canary());
        let earlier_verdicts = if plan.has_canary() { canary::damage_markers(&machine) } else { Vec::new() };

        Self {
            engine,
            machine,
            shard: shard.to_owned(),
            replica,
            before: Mutex::new(None),
            files_before: Mutex::new(None),
            earlier_verdicts: Mutex::new(earlier_verdicts),
        }
    }

    fn holder(&self) -> Holder {
        (self.machine.number, self.shard.clone())
    }

    /// Shows the oracle the canary of the state that was last checked.
    fn show_canary(&self) {
        let Context { oracles, trace, .. } = &*self.machine.context;
        oracles.copies.lock().set(self.holder(), self.replica.canary(), trace.now());
    }

    fn corrupt_if_due(&self) {
        let machine = &self.machine;
        if machine.corrupts_canary.load(Relaxed) && self.engine.damage(0, right_copy::KEY.as_bytes()) {
            machine.corrupts_canary.store(false, Relaxed);
            machine.context.oracles.copies.lock().is_corrupted = true;
            machine.context.cover(coverage::CORRUPTIONS);
            machine.record(Kind::Fault, format!("a bit of the canary flips in its memory, in {}", self.shard));
        }
    }

    /// Checks a replica that is about to drop its state because of a digest.
    fn check_giving_up(&self, verdict: &str) {
        let Context { oracles, trace, .. } = &*self.machine.context;
        // A start without a state gives up nothing.
        if self.replica.canary().is_none() {
            return;
        }

        self.machine.context.cover(coverage::OUTVOTED);
        *self.files_before.lock() = Some(canary::kept_files(&self.machine).len());

        // A restart applies a verdict to the state from the disk. That state may be right, because the bit has flipped
        // only in memory.
        let mut earlier_verdicts = self.earlier_verdicts.lock();
        let is_about_this_state = !earlier_verdicts.iter().any(|text| text.contains(verdict));
        if is_about_this_state {
            if verdict.contains(canary::LOST_DISPUTE) {
                oracles.copies.lock().lost_dispute(&self.holder(), trace);
            } else {
                oracles.copies.lock().outvoted(&self.holder(), trace);
            }
            earlier_verdicts.push(verdict.to_owned());
        }
    }

    /// Checks at the end of a repair that the state which it has replaced is in a file. Flipped bits may have made that
    /// unreadable.
    fn check_kept(&self) {
        let Some(before) = self.files_before.lock().take() else { return };
        if canary::kept_files(&self.machine).len() == before && !self.machine.damage.has_happened() {
            let text =
                format!("machine {} has replaced its state of {} without keeping it", self.machine.number, self.shard);
            self.machine.context.trace.violation(right_copy::NAME, text);
        }
    }

    fn applied(&self, entry: &Bytes) {
        self.machine.entries_applied.fetch_add(1, Relaxed);
        self.machine.flash.without_faults(|| {
            self.corrupt_if_due();
            self.show_to_oracles(entry);
        });
        self.show_canary();
    }

    fn show_to_oracles(&self, entry: &Bytes) {
        let Context { oracles, trace, plan, .. } = &*self.machine.context;
        if self.replica.applied(oracles.states.lock().entry(self.shard.clone()).or_default(), entry) {
            queue_entries::read_entry(&mut oracles.queues.lock(), trace.now_ns(), entry);
            if let Some(policy) = plan.eviction {
                let view = self.engine.current();
                let has_ttls = |db| view.keyspace_info(db, view.now_ms()).expires > 0;
                let has_victims = !policy.starts_with("volatile") || (0..view.databases()).any(has_ttls);
                oracles.memory.lock().applied(Contents { bytes: view.heap_bytes(), has_victims }, trace);
            }
            if plan.has_sites {
                let after = self.engine.current();
                let before = self.machine.context.latest.lock().insert(self.shard.clone(), after.clone());
                if let Some(before) = before {
                    if after.sites().is_some() && after.layout().buckets & !before.layout().buckets != 0 {
                        self.machine.context.cover(coverage::SITE_MOVES);
                    }
                    let is_eviction = |unit: &UnitFacts| matches!(unit, UnitFacts::Evict(_));
                    if plan.evicts_at_sites()
                        && read_entry(entry).is_ok_and(|entry| entry.units.iter().any(is_eviction))
                    {
                        self.machine.context.cover(coverage::SITE_EVICTIONS);
                    }
                    oracles.sites.lock().applied(&before, entry, &after, &self.machine.context.shards(), trace);
                }
            }
        }
    }

    fn apply_by(
        &self,
        entry: &Bytes,
        want_replies: bool,
        apply: impl Fn(&Bytes) -> Option<Result<Vec<Bytes>, ApplyError>>,
    ) -> Option<Result<Vec<Bytes>, ApplyError>> {
        let machine = &self.machine;
        let seldom =
            !want_replies && machine.context.plan.mutant.is_some() && madsim::rand::random::<u64>().is_multiple_of(200);
        if seldom && machine.has(Mutant::SkippedEntry) {
            self.applied(entry);
            return Some(Ok(Vec::new()));
        }
        if seldom && machine.has(Mutant::EntryAppliedTwice) {
            let _ = self.engine.apply(entry, false);
        }
        let replies = if machine.has(Mutant::LocalClockInApply) {
            apply(&with_local_time(entry, SimEnv(machine.clone()).wall_ms()))?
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

    fn begin_entry(&self, index: u64) {
        self.engine.begin_entry(index);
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

    fn prepare(&self, entry: &Bytes) -> Option<quorate_raft::BoxFuture<()>> {
        let slow = |ms| -> quorate_raft::BoxFuture<()> { Box::pin(tokio::time::sleep(Duration::from_millis(ms))) };
        self.engine
            .prepare(entry)
            .or_else(|| Some(self.machine.next_entry_ms.swap(0, Relaxed)).filter(|ms| *ms > 0).map(slow))
    }

    fn must_sync(&self, entry: &Bytes) -> bool {
        self.engine.must_sync(entry)
    }

    fn sync_need(&self, entry: &Bytes) -> quorate_storage::wal::SyncNeed {
        self.engine.sync_need(entry)
    }

    fn paged_bytes(&self) -> u64 {
        self.engine.paged_bytes()
    }

    fn view(&self) -> Arc<dyn View> {
        self.machine.views_taken.fetch_add(1, Relaxed);
        let view = self.engine.view();
        if self.machine.has(Mutant::OldView) {
            return self.before.lock().replace(view.clone()).unwrap_or(view);
        }
        if self.machine.has(Mutant::ChunkLost) { Arc::new(Lossy(view)) } else { view }
    }

    fn for_checkpoint(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        self.engine.for_checkpoint(view)
    }

    fn wants_checkpoint(&self) -> bool {
        self.engine.wants_checkpoint()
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

    fn memory_limit(&self) -> Option<&dyn MemoryLimit> {
        self.engine.memory_limit()
    }

    fn repairable(&self) -> Option<&dyn Repairable> {
        Some(self)
    }

    fn install(&self, view: Arc<dyn View>) {
        self.install_at(0, view);
    }

    fn install_at(&self, index: u64, view: Arc<dyn View>) {
        self.engine.install_at(index, view);
        let mut states = self.machine.context.oracles.states.lock();
        self.machine.flash.without_faults(|| self.replica.installed(states.entry(self.shard.clone()).or_default()));
        self.show_canary();
    }
}

impl Repairable for CheckedEngine {
    fn integrity(&self) -> &Arc<Integrity> {
        Repairable::integrity(&*self.engine)
    }

    fn drop_state(&self) {
        let reason = self.integrity().status().reason;
        self.machine.record(Kind::Raft, format!("{} of {}: {reason}", damage::DROPS, self.shard));
        damage::check_cause(&self.machine, &reason);
        if canary::is_about_digest(&reason) {
            self.check_giving_up(&reason);
        }

        self.replica.dropped();
        self.show_canary();
        self.engine.drop_state();
    }

    fn end_repair(&self) {
        self.machine.record(Kind::Raft, format!("{} of {}", damage::REPAIRED, self.shard));
        self.machine.context.cover(coverage::REPAIRS);
        self.check_kept();
        self.engine.end_repair();
    }

    fn supports_disputes(&self) -> bool {
        self.engine.supports_disputes()
    }

    fn twin(&self) -> Result<Arc<dyn StateMachine>, String> {
        self.machine.context.cover(coverage::REPLAYS);
        self.engine.twin()
    }
}

/// For a mutant: the entry with its time stamp replaced by a wrong local clock.
fn with_local_time(entry: &Bytes, now_ms: u64) -> Bytes {
    let mut bytes = entry.to_vec();
    if let Some(time) = bytes.get_mut(1..9) {
        time.copy_from_slice(&now_ms.to_le_bytes());
    }
    bytes.into()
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
