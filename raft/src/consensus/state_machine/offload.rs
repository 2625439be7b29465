//! Applies committed entries on an apply thread (`apply_threads.rs`), while those threads are active.
//!
//! The thread gets a *series* of entries at once, so that they share the cost of waking it. It takes only the
//! application's entries that are *ready*, which need no wait first. The series returns at any other entry, and
//! `apply.rs` takes that one as usual.
//!
//! Invariant: openraft's call of `apply` ends only after the thread has returned the series. A snapshot pairs the
//! position with a view, and only openraft's queue keeps entries from running in between.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};

use super::{ApplyReason, Committed, StateMachineAdapter, Turn, respond};
use crate::apply_threads::{ApplyThreads, ClaimedThread};
use crate::codec::entry::payload_bytes;
use crate::types::{Data, Entry, Payload};

/// A series ends with the entry that brings it to this size. That bounds the data that a lagging group reads ahead.
const SERIES_BYTES: usize = 256 << 10;

/// Consecutive entries with their data.
type Series = VecDeque<Committed>;

impl StateMachineAdapter {
    /// Returns whether entries should go to an apply thread.
    #[inline]
    pub(super) fn should_offload(&self) -> bool {
        self.shared.apply_threads.get().is_some_and(|threads| ApplyThreads::are_active(threads))
    }

    /// Applies `first` and some of the entries that follow it, as far as possible on an apply thread.
    pub(super) async fn offload(
        &self,
        first: Committed,
        following: &mut (impl Stream<Item = io::Result<Committed>> + Unpin),
        turn: &mut Turn,
    ) -> io::Result<()> {
        let mut series = self.collect_series(first, following).await?;

        while let Some((next, _)) = series.front() {
            // Whether it needs data of another group shows only in its bytes, which this thread need not read.
            let may_be_ready = self.data_to_apply(next).is_some_and(|data| self.wait_for_memory(data).is_none());
            if may_be_ready && let Some(thread) = self.claim_thread() {
                let adapter = self.clone();
                series = thread.run(move || adapter.apply_while_ready(series)).await??;
            }

            // This entry is not ready, or no thread is free.
            if let Some(committed) = series.pop_front() {
                turn.yield_if_over().await;
                self.apply_and_respond(committed).await?;
            }
        }
        Ok(())
    }

    async fn collect_series(
        &self,
        first: Committed,
        following: &mut (impl Stream<Item = io::Result<Committed>> + Unpin),
    ) -> io::Result<Series> {
        let mut bytes = payload_bytes(&first.0);
        let mut series = Series::from([first]);

        while bytes < SERIES_BYTES
            && let Some(item) = following.next().await
        {
            let (entry, responder) = self.with_data(item?).await?;
            bytes += payload_bytes(&entry);
            series.push_back((entry, responder));
        }
        Ok(series)
    }

    fn claim_thread(&self) -> Option<ClaimedThread> {
        let threads = self.shared.apply_threads.get()?;
        let thread = threads.claim(self.shared.last_thread.load(Relaxed))?;
        self.shared.last_thread.store(thread.number(), Relaxed);
        Some(thread)
    }

    /// Returns the data of the next entry, if that belongs to the application, and is not passed over until a repair.
    fn data_to_apply<'a>(&self, entry: &'a Entry) -> Option<&'a Bytes> {
        let Payload::Normal(Data::App(data)) = &entry.payload else { return None };
        (!self.integrity().needs_repair()).then_some(data)
    }

    fn is_ready(&self, entry: &Entry) -> bool {
        self.data_to_apply(entry).is_some_and(|data| self.needs_no_wait(data))
    }

    /// Applies the first entries of a series on this thread, and returns the others. Blocks.
    fn apply_while_ready(&self, mut series: Series) -> io::Result<Series> {
        while let Some((entry, responder)) = series.pop_front_if(|(entry, _)| self.is_ready(entry)) {
            let apply_reason = ApplyReason::of_next(responder.as_ref());
            match self.apply_at_once(&entry.payload, entry.log_id, apply_reason) {
                // The replies leave at once, because the next entry may take long.
                Ok(replies) => respond(responder, replies),
                Err(error) => {
                    // The entry is then no longer ready, and is passed over.
                    self.report_if_repairable(error)?;
                    series.push_front((entry, responder));
                    break;
                }
            }
        }
        Ok(series)
    }
}
