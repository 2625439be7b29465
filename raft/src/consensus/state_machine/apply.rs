//! Applies one committed entry, and advances the position.
//!
//! An entry belongs to the application, to this crate's system state or to the membership, or it is blank. The
//! application's entries run on openraft's thread if they are short, and on another thread if they would delay
//! heartbeats. On a busy member, `offload.rs` takes most of them instead.
//!
//! Invariant: the position advances entry by entry, without a gap or a repetition. A repair applies the entries that
//! were passed over with [`ApplyReason::Missed`], which leaves the position as it is.

use std::io;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use bytes::Bytes;

use super::load::unreadable;
use super::{ApplyReason, Shared, StateMachineAdapter};
use crate::api::{ApplyError, BoxFuture};
use crate::codec::system::SystemCommand;
use crate::consensus::checkpoint::corrupt;
use crate::runtime::{self, Instant};
use crate::types::{Data, LogId, Payload, Replies, StoredMembership};

/// How often an entry that waits for data checks whether its group still runs. A stop has no signal, and this delays it
/// little.
const CHECK_STOP_EVERY: Duration = Duration::from_millis(100);
/// Approximate size of an entry in the log in addition to its payload.
const ENTRY_HEAD_BYTES: u64 = 64;

impl StateMachineAdapter {
    /// Applies an entry without delaying heartbeats: an entry that takes long is applied on another thread.
    pub(super) async fn apply_entry(
        &self,
        payload: Payload,
        log_id: LogId,
        apply_reason: ApplyReason,
    ) -> io::Result<Replies> {
        let want_replies = apply_reason == ApplyReason::Awaited;

        if let Payload::Normal(Data::App(bytes)) = &payload {
            let stalls = &self.shared.checkpoints.counters.stalls;

            // If the state still does not fit after the wait, `check_fit` may treat it as damaged.
            if let Some(relieved) = self.wait_for_memory(bytes) {
                let start = Instant::now();
                relieved.await;
                stalls.memory.record(start.elapsed());
                self.check_fit(apply_reason)?;
            }
            if let Some(preparation) = self.shared.machine.prepare(bytes) {
                let start = Instant::now();
                self.prepare(preparation).await?;
                stalls.preparing.record(start.elapsed());
            }
        }

        if let Payload::Normal(Data::System(command)) = &payload {
            // Boxed, because openraft moves this future for each call.
            Box::pin(self.heed_ruling(command, log_id.index())).await?;
        }

        // Most entries are short, and cost less than a change of threads. The application declines the others.
        if !self.shared.panics.needs_guard(log_id.index()) {
            let quickly = |bytes: &Bytes| self.shared.machine.apply_quickly(bytes, want_replies);
            if let Some(replies) = self.apply_one(&payload, log_id, apply_reason, quickly)? {
                return Ok(replies);
            }
        }

        // Invariant: position and state change together, even if this future is dropped.
        let machine = self.clone();
        runtime::blocking(move || machine.apply_at_once(&payload, log_id, apply_reason)).await?
    }

    /// Returns whether [`Self::apply_entry`] would begin the application's entry with this data without a wait.
    pub(super) fn needs_no_wait(&self, data: &Bytes) -> bool {
        self.wait_for_memory(data).is_none() && self.shared.machine.prepare(data).is_none()
    }

    /// Returns the wait for work that frees memory, if the member has too little for an entry with this data.
    pub(super) fn wait_for_memory(&self, data: &Bytes) -> Option<BoxFuture<()>> {
        self.memory_limit()?.wait_for(data.len())
    }

    /// Waits for the data that an entry needs from elsewhere, unless the group stops or its state is damaged meanwhile.
    async fn prepare(&self, mut preparation: BoxFuture<()>) -> io::Result<()> {
        // Before openraft has started, end the replay instead: the data may come from a group that opens only after
        // this one.
        let Some(health) = self.shared.health.get() else {
            return Err(self.defer("the next entry needs data of another group"));
        };

        let reports = self.integrity().reports();
        while tokio::time::timeout(CHECK_STOP_EVERY, &mut preparation).await.is_err() {
            self.check_no_damage_since(reports)?;
            if health.is_stopping() || self.shared.is_deleted.load(SeqCst) {
                return Err(io::Error::other("the group has stopped"));
            }
        }
        Ok(())
    }

    /// Returns the error that ends the replay at the start. The next entry is applied once openraft has started.
    pub(super) fn defer(&self, why: &str) -> io::Error {
        self.shared.has_deferred.store(true, SeqCst);
        io::Error::other(why)
    }

    /// Applies an entry on this thread, however long it takes.
    pub(super) fn apply_at_once(
        &self,
        payload: &Payload,
        log_id: LogId,
        apply_reason: ApplyReason,
    ) -> io::Result<Replies> {
        let want_replies = apply_reason == ApplyReason::Awaited;
        let Shared { machine, panics, entry_in_progress, .. } = &*self.shared;
        let _in_progress = entry_in_progress.lock();

        // An entry that has panicked before would stop this member at each start. So it runs *guarded*: a unit that
        // panics again has no effect, and gets an error as its reply.
        let applied = self.apply_one(payload, log_id, apply_reason, |bytes| {
            Some(if panics.needs_guard(log_id.index()) {
                machine.apply_guarded(bytes, want_replies)
            } else {
                machine.apply(bytes, want_replies)
            })
        })?;
        Ok(applied.unwrap_or_default())
    }

    /// Applies an entry of any kind, and advances the position. `apply` runs an entry of the application; if it
    /// declines with `None`, so does this function, and the entry is still to be applied.
    fn apply_one(
        &self,
        payload: &Payload,
        log_id: LogId,
        apply_reason: ApplyReason,
        apply: impl FnOnce(&Bytes) -> Option<Result<Vec<Bytes>, ApplyError>>,
    ) -> io::Result<Option<Replies>> {
        let shared = &*self.shared;
        self.check_not_deleted()?;

        // A gap or a repetition would make this replica differ from the others without notice.
        let before = shared.applied.lock().last.as_ref().map(LogId::index);
        let must_follow = apply_reason != ApplyReason::Missed && shared.strict.load(SeqCst);
        if must_follow && before.is_some_and(|before| log_id.index() != before + 1) {
            return Err(corrupt(format!("entry {} comes after entry {before:?}", log_id.index())));
        }

        let replies = match payload {
            Payload::Normal(Data::App(bytes)) => {
                let Some(replies) = self.apply_to_application(bytes, &log_id, apply)? else { return Ok(None) };
                replies
            }
            Payload::Normal(Data::System(bytes)) => vec![self.apply_to_system(bytes, log_id.index())?],
            Payload::Membership(membership) => {
                let mut applied = shared.applied.lock();
                let stored = StoredMembership::new(Some(log_id), membership.clone());
                let before = std::mem::replace(&mut applied.membership, stored);
                applied.system.change_members(before.membership(), membership);
                drop(applied);

                shared.version.fetch_add(1, SeqCst);
                Vec::new()
            }
            // A new leader's first entry, or one that is passed over while the state is damaged.
            Payload::Blank => Vec::new(),
        };

        if apply_reason == ApplyReason::Missed {
            debug_assert!(
                Some(log_id.index()) <= before,
                "invariant: a repair applies no entry after the position {before:?}, but it applies {log_id}"
            );
        } else {
            let replaced = shared.applied.lock().last.replace(log_id).map(|id| id.index());
            assert!(
                replaced == before,
                "invariant: nothing else moves the position during an entry, as from {before:?} to {replaced:?}"
            );
            shared.advanced.notify();
        }
        Ok(Some(replies))
    }

    /// Runs an entry of the application with `apply`, and counts it. Returns `None` if `apply` declines.
    #[inline]
    fn apply_to_application(
        &self,
        bytes: &Bytes,
        log_id: &LogId,
        apply: impl FnOnce(&Bytes) -> Option<Result<Vec<Bytes>, ApplyError>>,
    ) -> io::Result<Option<Replies>> {
        let shared = &*self.shared;
        let start = Instant::now();
        let index = log_id.index();
        let skips = shared.skips.get();
        debug_assert!(
            !shared.is_stateless.load(SeqCst),
            "invariant: a dropped state gets no entry, but it gets {index}"
        );

        // Announce the entry first: it may crash the process, and reads may see its effects before it ends.
        if let Some(skips) = skips {
            let leader = log_id.committed_leader_id();
            skips.before_entry(leader.term, leader.node_id, index);
        }
        shared.begun.store(index, SeqCst);
        shared.machine.begin_entry(index);

        let Some(applied) = apply(bytes) else { return Ok(None) };
        let replies = applied.map_err(|error| self.handle_failure(error, index))?;
        if let Some(skips) = skips {
            skips.after_entry(index);
        }

        let took = start.elapsed();
        shared.checkpoints.counters.apply_us.record(took.as_micros() as u64);
        shared.checkpoints.counters.stalls.applying.record(took);
        if let Some(threads) = shared.apply_threads.get() {
            threads.note_applied(took);
        }

        // The growth of the log decides when checkpoints begin, and how fast they are written.
        shared.checkpoints.log_bytes.fetch_add(bytes.len() as u64 + ENTRY_HEAD_BYTES, Relaxed);
        let is_starting = shared.health.get().is_none();
        if is_starting && let Some(replay) = shared.replay.get() {
            replay.applied(bytes.len() as u64);
        }
        Ok(Some(replies))
    }

    /// Returns the error for an entry on which the application has failed. After a panic, this may restart the process
    /// instead.
    #[cold]
    fn handle_failure(&self, error: ApplyError, index: u64) -> io::Error {
        // `damage.rs` recognizes this error, and begins a repair.
        if error.is_damaged_state() {
            return io::Error::other(error);
        }
        if error.panicked {
            return self.shared.panics.record(self.shared.checkpoints.group, index);
        }
        unreadable(format!("entry {index} can't be applied: {}", error.words), error.of_other_version)
    }

    /// Applies a command to this crate's own replicated state, and returns its answer.
    fn apply_to_system(&self, bytes: &Bytes, index: u64) -> io::Result<Bytes> {
        let shared = &*self.shared;
        let command = SystemCommand::decode(bytes.clone()).map_err(corrupt)?;

        // A check makes each replica compute a digest of its state at this index. A replayed check is outdated, and a
        // damaged replica has no state to compare.
        if let (SystemCommand::Check { hurry }, Some(health)) = (&command, shared.health.get())
            && !self.integrity().needs_repair()
        {
            shared.digests.mark(index, &*shared.machine, self.independence().standing(), *hurry, health.clone());
        }

        let mut applied = shared.applied.lock();
        let answer = applied.system.apply(&command);
        self.publish_dispute(applied.system.dispute.as_ref());
        drop(applied);

        shared.version.fetch_add(1, SeqCst);
        Ok(answer)
    }
}
