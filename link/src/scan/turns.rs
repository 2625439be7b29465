//! The main loop of the [`Copier`]: it decides which keys are copied next, and answers each
//! [`ScanRequest`](crate::links::ScanRequest).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::mem::take;

use quorate_keyspace::keyspace::link::KeyPage;
use quorate_keyspace::{LinkStep, View};
use tokio::time::{Instant, sleep_until};

use super::polling::SilentCalls;
use super::{Cause, Copier, PIPELINE_KEYS, Place, ScanPart};
use crate::error::Result;
use crate::links::{ScanGoal, ScanOutcome};

/// The number of keys after which the scan and the changed keys take turns. Each commits them in one write, unless
/// their values are large.
const TURN_KEYS: usize = 2000;
/// Maximum number of scans in one comparison of all keys. The last one must find no difference.
const COMPARISON_SCANS: usize = 3;

/// The counters that rise when a client writes to the source.
#[derive(PartialEq, Eq)]
struct WriteCounts {
    notified: u64,
    silent: Option<SilentCalls>,
}

impl Copier<'_> {
    /// Copies keys until an error occurs.
    pub(super) async fn run(mut self) -> Result<Infallible> {
        let inbox = self.inbox;
        loop {
            self.take_turn().await?;
            self.answer_request().await?;

            let has_work = self.scan.is_active() || !self.due_keys.is_empty();
            tokio::select! {
                biased;
                Some(request) = self.requests.recv() => self.request = Some(request),
                () = inbox.arrival.until(|| has_work || !inbox.received.lock().changed.keys.is_empty()) => {}
                () = sleep_until(self.polling.next_poll_at) => {}
            }
        }
    }

    /// Copies some changed keys, and continues the scan.
    async fn take_turn(&mut self) -> Result<()> {
        if Instant::now() >= self.polling.next_poll_at {
            self.poll().await?;
        }

        if self.due_keys.is_empty() {
            self.collect_due_keys();
        }
        self.copy_due_keys().await?;

        if self.scan.remaining.is_empty() && take(&mut self.scan.is_needed) {
            self.begin_scan().await?;
        }
        self.continue_scan().await?;

        // The end of the first scan makes the copy visible.
        if self.scan.remaining.is_empty() && self.link.is_loading {
            self.link.is_loading = false;
            self.link.has_loaded = true;
            self.link.description = self.description.encode();
            self.writer.step(&LinkStep::Commit(self.link.clone())).await?;
        }

        self.report_progress(0);
        Ok(())
    }

    /// Reaches the goal of the present request, if there is one, and answers it.
    async fn answer_request(&mut self) -> Result<()> {
        // The request stays in place meanwhile, because it lifts the rate limit.
        let Some(goal) = self.request.as_ref().map(|request| request.goal) else { return Ok(()) };
        self.catch_up().await?;
        let outcome = match goal {
            ScanGoal::CatchUp => ScanOutcome::Done { repaired_keys: 0 },
            ScanGoal::CompareAll => self.compare_all().await?,
        };

        if let Some(request) = self.request.take() {
            let _ = request.answer.send(outcome);
        }
        Ok(())
    }

    /// Copies all changes that the source has made so far.
    async fn catch_up(&mut self) -> Result<()> {
        self.inbox.flush(self.masters.len()).await;
        self.poll().await?;
        self.streams.next_copy_at = Instant::now();
        self.collect_due_keys();

        while self.scan.is_active() {
            self.take_turn().await?;
        }
        while !self.due_keys.is_empty() {
            self.copy_due_keys().await?;
        }
        Ok(())
    }

    /// Scans and repairs all keys until a scan finds no difference. Gives up as soon as a client writes to the source.
    async fn compare_all(&mut self) -> Result<ScanOutcome> {
        let writes_before = self.write_counts();
        let has_writers = |copier: &Self| copier.write_counts() != writes_before;

        let mut repaired_keys = 0;
        for _ in 0..COMPARISON_SCANS {
            self.begin_scan().await?;
            while !self.scan.remaining.is_empty() && !has_writers(self) {
                self.take_turn().await?;
            }
            self.scan.remaining.clear();
            if has_writers(self) {
                return Ok(ScanOutcome::SourceHasWriters);
            }

            if self.scan.repaired_keys == 0 {
                // The notification of a write during the scan may still be on its way.
                self.catch_up().await?;
                let done = ScanOutcome::Done { repaired_keys };
                return Ok(if has_writers(self) { ScanOutcome::SourceHasWriters } else { done });
            }
            repaired_keys += self.scan.repaired_keys;
        }

        // Keys keep differing, so they must change without notifications.
        Ok(ScanOutcome::SourceHasWriters)
    }

    fn write_counts(&self) -> WriteCounts {
        WriteCounts { notified: self.inbox.received.lock().writes, silent: self.polling.silent_calls }
    }

    /// Makes the keys in the inbox due, and also the streams if they are stale.
    fn collect_due_keys(&mut self) {
        if Instant::now() >= self.streams.next_copy_at && take(&mut self.streams.are_stale) {
            // Each stream returns to the set when it is read, and delays the next copy by its size.
            let streams = take(&mut self.streams.keys);
            self.streams.next_copy_at = Instant::now();
            self.scan.is_needed |= streams.is_incomplete;
            for key in streams.keys {
                self.due_keys.entry(key).or_insert(Cause::ConsumerGroups);
            }
        }

        let changed = take(&mut self.inbox.received.lock().changed);
        self.scan.is_needed |= changed.is_incomplete;
        self.due_keys.extend(changed.keys.into_iter().map(|key| (key, Cause::Change)));
    }

    /// Copies as many due keys as one turn allows.
    async fn copy_due_keys(&mut self) -> Result<()> {
        let mut by_db_and_cause = BTreeMap::<_, Vec<_>>::new();
        for _ in 0..self.within_rate(TURN_KEYS) {
            let Some(((db, key), cause)) = self.due_keys.pop_first() else { break };
            by_db_and_cause.entry((db, cause)).or_default().push(key);
        }

        for ((db, cause), keys) in by_db_and_cause {
            self.copy(db, &keys, cause).await?;
        }
        self.commit_writes().await
    }

    /// Plans a scan of all databases.
    async fn begin_scan(&mut self) -> Result<()> {
        self.scan.scanned_keys = 0;
        self.scan.repaired_keys = 0;
        self.description.skipped_keys = 0;

        // The scan of the copy comes first, because its deletions free memory. A load begins with an empty copy.
        if !self.link.is_loading {
            let databases = self.links.primary.engine().with(View::databases);
            self.scan.remaining.extend((0..databases).map(|db| ScanPart { place: Place::Copy, db, cursor: 0 }));
        }

        for (nth, master) in self.masters.iter_mut().enumerate() {
            let names = master.section("keyspace").await?.fields.into_keys();
            let databases: BTreeSet<u16> =
                names.filter_map(|name| name.strip_prefix("db")?.parse().ok()).chain([0]).collect();
            let place = Place::Master(nth);
            self.scan.remaining.extend(databases.into_iter().map(|db| ScanPart { place, db, cursor: 0 }));
        }
        Ok(())
    }

    /// Scans and copies as many keys as one turn allows.
    async fn continue_scan(&mut self) -> Result<()> {
        let mut keys_left = self.within_rate(TURN_KEYS);
        let page_keys = self.within_rate(PIPELINE_KEYS);
        while keys_left > 0
            && let Some(&part) = self.scan.remaining.front()
        {
            let KeyPage { keys, next } = self.list_keys(part, page_keys).await?;
            // An empty page counts too, so that the turn ends.
            keys_left = keys_left.saturating_sub(keys.len() + 1);

            let cause = match part.place {
                Place::Copy => Cause::ScanOfCopy,
                Place::Master(_) => Cause::ScanOfSource,
            };
            self.copy(part.db, &keys, cause).await?;

            self.scan.remaining[0].cursor = next;
            if next == 0 {
                self.scan.remaining.pop_front();
            }
        }
        self.commit_writes().await
    }

    /// Returns the next keys of a part of the scan. A master is asked for about `count` keys.
    async fn list_keys(&mut self, part: ScanPart, count: usize) -> Result<KeyPage> {
        match part.place {
            Place::Copy => Ok(self.links.router.stored_keys(part.db, part.cursor).await?),
            Place::Master(nth) => {
                let master = &mut self.masters[nth];
                master.select(part.db).await?;
                let page = master.scan(part.cursor, count).await?;
                self.scan.scanned_keys += page.keys.len() as u64;
                Ok(page)
            }
        }
    }
}
