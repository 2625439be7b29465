//! A view for a reader that cannot be hurried: a backup, or the receiver of a snapshot.
//!
//! Such a view keeps all that entries replace, up to a copy of the data. If the member needs that memory, a task
//! *spills* the view: it writes the unread chunks to a temporary file at full speed, and releases them. The reader
//! continues with that file. If the disk has no room, the view is dropped, and the reader fails.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_common::memory::Headroom;
use quorate_keyspace::snapshot::digest_of;
use quorate_raft::{READ_AHEAD_CHUNKS, View, blocking};
use quorate_storage::scratch::{ChunkBatch, ChunkFile};

use super::pins::PinWatch;
use super::views::keyspace_of;
use crate::task::Task;

/// The number of chunks whose ids are listed at once.
const LISTED_CHUNKS: usize = 4096;
/// A spill writes no further chunk together with this many bytes.
const BATCH_BYTES: usize = 2 << 20;

/// Makes a view of a member spill when memory is short. Returns any other view as it is.
pub(crate) fn spilling(view: Arc<dyn View>) -> Arc<dyn View> {
    let Some(watch) = keyspace_of(&*view).and_then(PinWatch::of) else { return view };

    let header = view.header();
    let keys_by_database = keys_by_database(&*view);
    let in_memory = Mutex::new(InMemory { view: Some(view), ..InMemory::default() });
    let chunks = Arc::new(Chunks { in_memory, ..Chunks::default() });
    let task = Task::start(chunks.clone().spill_when_due(watch));
    Arc::new(SpillingView { header, keys_by_database, chunks, _task: task })
}

/// The number of keys in each database of an engine's view.
pub fn keys_by_database(view: &dyn View) -> Vec<u64> {
    view.keys_by_database()
}

/// The ids of the next chunks of any view; none at its end. `last` is the last id of the previous call.
pub(crate) fn chunks_after(view: &dyn View, last: Option<u128>) -> Vec<u128> {
    if let Some(spilling) = view.as_any().downcast_ref::<SpillingView>() {
        return spilling.chunks.in_memory.lock().ids_after(last, LISTED_CHUNKS);
    }
    match keyspace_of(view) {
        Some(view) => view.next_chunks(last, LISTED_CHUNKS),
        None => view.chunks().map(|(id, _)| id).filter(|id| Some(*id) > last).collect(),
    }
}

/// Creates the file for a spill. Blocks.
pub(crate) fn create_file(headroom: &Headroom) -> io::Result<ChunkFile> {
    headroom.scratch_dir().ok_or_else(|| io::Error::other("the member has no directory for it"))?.create()
}

/// Logs why a spill has failed, and returns that.
pub(crate) fn report_failure(error: &io::Error) -> String {
    let why = format!(
        "this member is short of memory, and cannot keep a backup, export or snapshot in a temporary file: {error}. That \
         transfer has failed; the data is unchanged. Free disk space or add memory, and try again"
    );
    tracing::warn!("{why}");
    why
}

struct SpillingView {
    header: Vec<u8>,
    keys_by_database: Vec<u64>,
    chunks: Arc<Chunks>,
    _task: Task<()>,
}

/// What the reader and the spill share.
///
/// Invariant: the spill releases a chunk only under the lock of `in_memory`, and after the file has it.
#[derive(Default)]
struct Chunks {
    /// Only threads that may block wait for this lock, because a view with flash reads from the disk.
    in_memory: Mutex<InMemory>,
    file: OnceLock<ChunkFile>,
    /// The reader needs no chunk up to this one.
    released: Mutex<Option<u128>>,
    failure: OnceLock<String>,
}

#[derive(Default)]
struct InMemory {
    /// `None` after the spill.
    view: Option<Arc<dyn View>>,
    /// The ids that were listed, and that the reader may still need. The view no longer lists what it has released.
    ids: VecDeque<u128>,
    last_listed: Option<u128>,
}

impl InMemory {
    fn ids_after(&mut self, last: Option<u128>, most: usize) -> Vec<u128> {
        while self.last_listed <= last {
            let more = self.view.as_deref().map(|view| chunks_after(view, self.last_listed)).unwrap_or_default();
            let Some(last_listed) = more.last() else { break };
            debug_assert!(more.is_sorted() && Some(more[0]) > self.last_listed, "invariant: the ids of chunks ascend");
            self.last_listed = Some(*last_listed);
            self.ids.extend(more);
        }

        let first = self.ids.partition_point(|id| Some(*id) <= last);
        self.ids.range(first..).take(most).copied().collect()
    }

    fn release(&mut self, upto: u128) {
        if let Some(view) = self.view.as_mut().and_then(Arc::get_mut) {
            view.release(upto);
        }
    }
}

impl Chunks {
    async fn spill_when_due(self: Arc<Self>, watch: PinWatch) {
        watch.until_spill_is_due().await;
        let _relief = watch.headroom().begin_relief();
        tracing::info!("spilling the rest of a backup or snapshot to a temporary file, because memory is short");

        if let Err(error) = self.spill(watch.headroom().clone()).await {
            self.failure.get_or_init(|| report_failure(&error));
        }
        let _ = blocking(move || self.in_memory.lock().view = None).await;
    }

    async fn spill(self: &Arc<Self>, headroom: Arc<Headroom>) -> io::Result<()> {
        let file = blocking(move || create_file(&headroom)).await??;
        self.file.get_or_init(|| file);

        let mut last = None;
        loop {
            let chunks = self.clone();
            last = blocking(move || chunks.spill_after(last)).await??;
            if last.is_none() {
                return Ok(());
            }
        }
    }

    /// Moves the next chunks to the file. Returns the id of the last one, unless none was left.
    fn spill_after(&self, last: Option<u128>) -> io::Result<Option<u128>> {
        let mut batch = ChunkBatch::default();
        let Some((last, file)) = self.encode_after(last, &mut batch).zip(self.file.get()) else { return Ok(None) };

        file.append(&batch)?;
        self.in_memory.lock().release(last);
        Ok(Some(last))
    }

    fn encode_after(&self, last: Option<u128>, batch: &mut ChunkBatch) -> Option<u128> {
        let mut in_memory = self.in_memory.lock();
        let released = *self.released.lock();
        let ids = in_memory.ids_after(last.max(released), READ_AHEAD_CHUNKS);
        let view = in_memory.view.as_ref()?;

        view.read_ahead(&ids);
        for id in &ids {
            batch.add(*id, |out| view.encode(*id, out));
            if batch.bytes() >= BATCH_BYTES {
                return Some(*id);
            }
        }
        ids.last().copied()
    }

    /// Whether the reader may still need a chunk that a successful spill has not written.
    fn has_lost(&self, in_memory: &InMemory, chunk: u128) -> bool {
        let has_spilled = in_memory.view.is_none() && self.failure.get().is_none();
        has_spilled && Some(chunk) > *self.released.lock() && in_memory.ids.binary_search(&chunk).is_ok()
    }

    fn file_with(&self, chunk: u128) -> Option<&ChunkFile> {
        self.file.get().filter(|file| file.id_from(chunk) == Some(chunk))
    }
}

impl View for SpillingView {
    fn header(&self) -> Vec<u8> {
        self.header.clone()
    }

    fn keys_by_database(&self) -> Vec<u64> {
        self.keys_by_database.clone()
    }

    /// Its readers need no revisions.
    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
        let next = |ids: &Vec<u128>| Some(chunks_after(self, Some(*ids.last()?)));
        Box::new(std::iter::successors(Some(chunks_after(self, None)), next).flatten().map(|id| (id, 0)))
    }

    fn is_paged(&self) -> bool {
        true
    }

    fn read_ahead(&self, chunks: &[u128]) {
        if self.chunks.file.get().is_none() {
            self.chunks.in_memory.lock().view.as_ref().inspect(|view| view.read_ahead(chunks));
        }
    }

    fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        let in_memory = self.chunks.in_memory.lock();
        let Some(file) = self.chunks.file_with(chunk) else {
            // Otherwise a backup or a snapshot would silently get an empty chunk.
            assert!(
                !self.chunks.has_lost(&in_memory, chunk),
                "invariant: a spill keeps each unread chunk ({chunk:#x})"
            );
            in_memory.view.as_ref().inspect(|view| view.encode(chunk, out));
            return;
        };
        drop(in_memory);

        match file.read(chunk) {
            Ok(bytes) => out.extend_from_slice(&bytes),
            Err(error) => _ = self.chunks.failure.get_or_init(|| report_failure(&error)),
        }
    }

    fn failure(&self) -> Option<String> {
        self.chunks.failure.get().cloned()
    }

    fn digest(&self, chunk: u128, buffer: &mut Vec<u8>) -> u128 {
        self.encode(chunk, buffer);
        digest_of(buffer)
    }

    /// Never blocks. If the spill has the lock, that releases these chunks soon.
    fn release(&mut self, upto: u128) {
        *self.chunks.released.lock() = Some(upto);
        if let Some(mut in_memory) = self.chunks.in_memory.try_lock() {
            in_memory.release(upto);
            let unneeded = in_memory.ids.partition_point(|id| *id <= upto);
            in_memory.ids.drain(..unneeded);
        }
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
