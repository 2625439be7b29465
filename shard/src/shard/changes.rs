//! This member's copy of the change log: the latest records in memory, and the others on disk.
//!
//! Invariant: applying an entry never waits for the copy. If the disk fails or lags, the copy gets a gap, and its
//! readers learn of that.
//!
//! A reader on disk loads a whole file of the change log, a *segment*. So readers take turns, and each reserves its
//! memory first.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;
use quorate_common::allocator::ThreadMeter;
use quorate_common::config::Settings;
use quorate_common::memory::Hold;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_common::metrics::Metrics;
use quorate_keyspace::ChangePosition;
use quorate_raft::{Signal, Throttle, blocking};
pub use quorate_storage::changes::{Cursor, Record, Store};

/// Size of the written records that stay in memory, and of those that a reader gets at once.
const RECENT_BYTES: usize = 4 << 20;
/// Maximum size of the records in memory, unless there is only one.
const QUEUE_BYTES: usize = 64 << 20;
/// A reader is slow if it takes this long for a piece.
const SLOW_READER: Duration = Duration::from_millis(250);
/// Minimum time between two writes to the files, so that one write takes many records. New records signal the next
/// write.
const WRITE_EVERY: Duration = Duration::from_millis(50);

/// This member lacks the next records, or their series has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trimmed;

/// How far [`ChangeLog::flush`] takes the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Readers find the records in the files, but a power failure may lose them.
    Written,
    /// The records survive a power failure. A checkpoint needs this, because the entries before it are not applied
    /// again.
    Synced,
}

/// See the module's documentation.
#[derive(Default)]
pub struct ChangeLog {
    recent: Mutex<Recent>,
    files: Mutex<Option<Files>>,
    grown: Signal,
    /// Held while a thread reads the files.
    reading: Arc<tokio::sync::Mutex<()>>,
    /// Signals slow readers that another reader waits for memory, or has taken more.
    memory_wanted: Signal,
    /// The tenant's accounts and limits.
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Recent {
    /// Invariant: they are consecutive, and the last one ends at `end`.
    records: VecDeque<Record>,
    bytes: usize,
    /// Unwritten records from before a gap, or of an earlier series.
    earlier: Vec<Record>,
    end: ChangePosition,
    /// Whether a state has set `end`. A replica that starts damaged has none until its repair.
    is_end_known: bool,
    /// The index up to which the records were passed to the store.
    written: u64,
    charge: Charge,
}

struct Files {
    store: Store,
    settings: Settings,
    failures: Throttle<io::ErrorKind>,
}

fn size_of_record(record: &Record) -> usize {
    size_of::<Record>() + record.commands.len()
}

impl Recent {
    /// Returns the records that the store lacks, the oldest first.
    fn take_unwritten(&mut self) -> Vec<Record> {
        let first_unwritten = self.records.partition_point(|record| record.index <= self.written);
        let unwritten = self.records.range(first_unwritten..).cloned();
        self.earlier.drain(..).chain(unwritten).collect()
    }

    fn shrink(&mut self) {
        while let Some(oldest) =
            self.records.front().filter(|_| self.records.len() > 1 || self.written == self.end.index)
            && self.bytes > if oldest.index <= self.written { RECENT_BYTES } else { QUEUE_BYTES }
        {
            self.bytes -= size_of_record(oldest);
            self.records.pop_front();
        }

        match self.records.back() {
            Some(last) => debug_assert!(
                (last.series, last.index) == (self.end.id, self.end.index),
                "invariant: the last record in memory is the end of the change log"
            ),
            None => debug_assert!(self.bytes == 0, "invariant: without records in memory, no bytes count for them"),
        }
        self.charge.set(self.bytes + self.earlier.iter().map(size_of_record).sum::<usize>());
    }
}

impl ChangeLog {
    /// The log of the tenant with these accounts and limits.
    pub(crate) fn of(metrics: Arc<Metrics>) -> Self {
        let recent = Recent { charge: metrics.local.work_charge(Purpose::Changes), ..Recent::default() };
        Self {
            recent: Mutex::new(recent),
            files: Mutex::default(),
            grown: Signal::default(),
            reading: Arc::default(),
            memory_wanted: Signal::default(),
            metrics,
        }
    }

    pub(crate) fn keep_in(&self, store: Store, settings: Settings) {
        *self.files.lock() = Some(Files { store, settings, failures: Throttle::default() });
    }

    /// Drops all records and the store, because the replica is deleted.
    pub(crate) fn close(&self) {
        let mut files = self.files.lock();
        let charge = self.metrics.local.work_charge(Purpose::Changes);
        (*files, *self.recent.lock()) = (None, Recent { charge, ..Recent::default() });
        self.grown.notify();
    }

    /// Drops all records so far, so that their readers use another member. Blocks.
    pub(crate) fn discard(&self) {
        let mut files = self.files.lock();
        let mut recent = self.recent.lock();
        recent.records.clear();
        recent.earlier.clear();
        recent.bytes = 0;
        recent.shrink();
        drop(recent);

        if let Some(Files { store, .. }) = &mut *files
            && let Err(error) = store.trim(0, 0)
        {
            tracing::error!(%error, "cannot delete the change log of the wrong data: do not restore from this member's");
        }
    }

    /// Adds the commands that lead to `end`. Without any, the state has got there in another way.
    pub(crate) fn add(&self, end: ChangePosition, time_ms: u64, commands: Bytes) {
        let mut recent = self.recent.lock();
        let before = std::mem::replace(&mut recent.end, end);
        let was_end_known = std::mem::replace(&mut recent.is_end_known, true);
        if commands.is_empty() {
            let (written, records) = (recent.written, std::mem::take(&mut recent.records));
            recent.earlier.extend(records.into_iter().filter(|record| record.index > written));
            recent.bytes = 0;
            while recent.earlier.len() > 1 && recent.earlier.iter().map(size_of_record).sum::<usize>() > QUEUE_BYTES {
                recent.earlier.remove(0);
            }
            recent.shrink();
        } else {
            let is_consecutive = end.id == before.id && end.offset == before.offset + commands.len() as u64;
            debug_assert!(
                is_consecutive || !was_end_known,
                "invariant: a record begins where the change log has ended ({before:?} to {end:?})"
            );

            let (previous, offset) = (before.index, before.offset);
            let record = Record { series: end.id, previous, index: end.index, time_ms, offset, commands };
            recent.bytes += size_of_record(&record);
            recent.records.push_back(record);
            recent.shrink();
        }
        drop(recent);
        self.grown.notify();
    }

    /// Where the log ends. Its id is 0 while it is off.
    pub fn end(&self) -> ChangePosition {
        self.recent.lock().end
    }

    /// Waits until there are records after the cursor, or the series has ended.
    pub async fn until_after(&self, series: u64, cursor: Cursor) {
        self.grown.until(|| self.end().id != series || is_before(cursor, self.end())).await;
    }

    /// The next records of a series; none if this member has no later ones yet.
    ///
    /// # Errors
    /// If it will never have them.
    pub async fn read(self: &Arc<Self>, series: u64, cursor: Cursor) -> Result<Vec<Record>, Trimmed> {
        if series == 0 {
            return Err(Trimmed);
        }
        if let Some(records) = self.read_recent(series, cursor) {
            return Ok(records);
        }

        let turn = self.reading.clone().lock_owned().await;
        let charge = self.reserve_for_read().await;
        // The thread keeps the turn, also if the reader stops waiting.
        let stored = self.read_files(charge, move |store| (store.read(series, cursor), turn).0).await;
        Some(stored).filter(|records| !records.is_empty()).ok_or(Trimmed)
    }

    /// Reserves the memory for a read from disk. If slow readers hold that memory, asks them to give it back.
    async fn reserve_for_read(&self) -> Charge {
        let mut reservation = pin!(self.metrics.local.reserve(Purpose::Segments, RECENT_BYTES));
        if let Some(charge) = reservation.as_mut().now_or_never() {
            return charge;
        }

        self.memory_wanted.notify();
        reservation.await
    }

    /// `None` if the next records are not in memory.
    fn read_recent(&self, series: u64, cursor: Cursor) -> Option<Vec<Record>> {
        let Recent { records, end, .. } = &*self.recent.lock();
        if end.id == series && !is_before(cursor, *end) {
            return Some(Vec::new());
        }
        records.front().filter(|oldest| oldest.reaches_back_to(series, cursor))?;

        let (mut bytes, later) = (0, records.range(records.partition_point(|record| !record.is_after(cursor))..));
        let fits = |record: &&Record| {
            bytes += size_of_record(record);
            bytes - size_of_record(record) < RECENT_BYTES
        };
        Some(later.take_while(fits).cloned().collect())
    }

    /// Reads records from disk; none after an error. They stay charged until the last one is dropped.
    async fn read_files(
        self: &Arc<Self>,
        charge: Charge,
        read: impl FnOnce(&Store) -> io::Result<Vec<Record>> + Send + 'static,
    ) -> Vec<Record> {
        let log = self.clone();
        let work = move || {
            log.flush(Durability::Written);

            // The size is known only afterwards.
            let _hold = Hold::at_most(2 * QUEUE_BYTES as u64);
            let allocated = ThreadMeter::start();
            let mut records = log.files.lock().as_ref().and_then(|files| read(&files.store).ok()).unwrap_or_default();
            // They share the buffer of their whole segment.
            charge.set(usize::try_from(allocated.bytes()).unwrap_or(0).max(records.iter().map(size_of_record).sum()));
            log.memory_wanted.notify();
            charge.attach_to(records.iter_mut().map(|record| &mut record.commands));
            records
        };
        blocking(work).await.unwrap_or_default()
    }

    /// Lets a slow reader keep its records. Ends when it should drop them and read them again later, because others
    /// need the memory.
    ///
    /// A lowered limit alone does not end the wait. It takes effect as soon as another reader needs memory.
    pub async fn until_wanted_back(&self, records: &[Record]) {
        let local = &self.metrics.local;
        let own_bytes = records.iter().map(size_of_record).sum::<usize>();
        tokio::time::sleep(SLOW_READER).await;

        // The latest records have no reader's charge yet. Records from disk count twice meanwhile.
        let charge = local.work_charge(Purpose::Segments);
        charge.set(own_bytes);
        self.memory_wanted.notify();

        let is_wanted_back = || {
            let limit = local.work_limit() as u64;
            let all_bytes = local.work_bytes(Purpose::Segments);
            let blocks_next_reader = all_bytes + RECENT_BYTES as u64 > limit && self.reading.try_lock().is_err();
            let others_exceed_limit = all_bytes.saturating_sub(2 * own_bytes as u64) > limit;
            blocks_next_reader || others_exceed_limit
        };
        self.memory_wanted.until(is_wanted_back).await;
    }

    /// This member's earliest consecutive records between two indexes, of any series. Only archives ask, one call each.
    /// They do not queue behind the tenant's clients, because all archives of a member take their steps together.
    pub(crate) async fn between(self: &Arc<Self>, after: u64, before: u64) -> Vec<Record> {
        let (series, cursor) = (self.end().id, Cursor::Index(after));
        let read = move |store: &Store| match store.read(series, cursor) {
            Ok(records) if series != 0 && !records.is_empty() => Ok(records),
            _ => store.between(after, before),
        };

        let mut records = match self.read_recent(series, cursor).filter(|_| series != 0) {
            Some(records) => records,
            None => self.read_files(self.metrics.local.work_charge(Purpose::Segments), read).await,
        };
        records.retain(|record| record.index < before);
        records
    }

    /// Writes the new records, and removes old ones. Blocks.
    pub(crate) fn flush(&self, durability: Durability) {
        let mut files = self.files.lock();
        let mut recent = self.recent.lock();
        if !recent.is_end_known {
            // The log would seem to be off, and its files would be deleted.
            return;
        }
        let records = recent.take_unwritten();
        let end = recent.end;
        drop(recent);

        if let Some(Files { store, settings, failures }) = &mut *files {
            // The store copies them.
            let _hold = Hold::at_most(2 * records.iter().map(size_of_record).sum::<usize>() as u64);
            let limit = self.metrics.change_log_limit().unwrap_or(u64::MAX).min(settings.change_log_bytes());
            let kept = if end.id == 0 { 0 } else { limit };
            let mut done = store.append(&records).and(store.trim(kept, 0));
            if done.is_ok() && durability == Durability::Synced {
                done = store.sync();
            }
            if let Err(error) = done
                && failures.is_due(error.kind())
            {
                tracing::warn!(%error, "cannot write the change log: its readers must use another member, or start again");
            }
        }
        let mut recent = self.recent.lock();
        recent.written = end.index;
        recent.shrink();
    }

    pub(crate) async fn write_to_disk(self: Arc<Self>) {
        loop {
            self.grown
                .until(|| Some(self.recent.lock()).is_some_and(|recent| recent.written != recent.end.index))
                .await;
            let log = self.clone();
            let relief = self.metrics.local.headroom().begin_relief();
            let _ = blocking(move || log.flush(Durability::Written)).await;
            drop(relief);
            tokio::time::sleep(WRITE_EVERY).await;
        }
    }
}

fn is_before(cursor: Cursor, end: ChangePosition) -> bool {
    match cursor {
        Cursor::Index(index) => index < end.index,
        Cursor::Offset(offset) => offset < end.offset,
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use quorate_storage::disk::OsDisk;

    use super::*;

    #[test]
    fn a_replica_without_a_state_keeps_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let open_store = || Store::open(Arc::new(OsDisk), dir.path().to_owned()).unwrap();
        let commands = Bytes::from_static(b"commands");
        let mut store = open_store();
        store.append(&[Record { series: 7, previous: 1, index: 2, time_ms: 0, offset: 0, commands }]).unwrap();
        store.sync().unwrap();

        let log = ChangeLog::default();
        log.keep_in(store, Settings::default());
        log.flush(Durability::Synced);
        assert!(open_store().has_series(7));

        // The repaired state has no change log.
        log.add(ChangePosition::default(), 0, Bytes::new());
        log.flush(Durability::Synced);
        assert!(!open_store().has_series(7));
    }
}
