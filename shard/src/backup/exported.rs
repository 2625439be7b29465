//! A shard's state for an export, which may read it several times and slowly.
//!
//! If the member needs the memory that the view keeps, a task writes the shard's part of the RDB file to a temporary
//! file, and frees the view on the way. Both have the same bytes, so a reader continues in that file at its offset.

use std::io;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::memory::Headroom;
use quorate_keyspace::export::{Contents, Export};
use quorate_raft::{Signal, View, blocking, spawn};
use quorate_storage::scratch::{ChunkBatch, ChunkFile};
use tokio::sync::mpsc;

use super::rdb::Job;
use crate::shard::engine::spill::{create_file, report_failure};
use crate::shard::engine::{PinWatch, keyspace_of, state_of, until_revoked};
use crate::task::Task;

/// See the module's documentation. Its readers end when this is dropped.
pub(crate) struct ExportedState {
    shared: Arc<Shared>,
    _watch: Task<()>,
}

struct Shared {
    place: Mutex<Place>,
    /// Signals a new place, and a new piece in the file.
    changed: Signal,
}

#[derive(Clone)]
enum Place {
    Memory(Arc<dyn View>),
    /// The id of each piece is the offset of its end. The contents are known once the file is complete.
    File(Arc<ChunkFile>, Option<Contents>),
    /// The view was revoked, the spill has failed, or the export has ended.
    Lost,
}

/// What a reader of the file does next.
enum Next {
    Read(Arc<ChunkFile>, u128),
    End(Contents),
    Fail,
}

impl ExportedState {
    /// All later jobs must have the target and the buckets of this one. `None` unless the view has a keyspace.
    pub(crate) fn new(view: Arc<dyn View>, job: Job) -> Option<Self> {
        let keyspace = keyspace_of(&*view)?;
        let revoked = until_revoked(keyspace);
        let watch = PinWatch::of(keyspace);

        let shared = Arc::new(Shared { place: Mutex::new(Place::Memory(view)), changed: Signal::default() });
        Some(Self { _watch: Task::start(shared.clone().watch_view(job, revoked, watch)), shared })
    }

    /// Like [`Job::start`].
    pub(crate) fn start(&self, job: Job) -> mpsc::Receiver<Bytes> {
        let (sender, pieces) = mpsc::channel(1);
        let shared = self.shared.clone();
        spawn(async move { shared.send(job, &sender).await });
        pieces
    }

    /// Ends if the export cannot be completed.
    pub(crate) async fn until_lost(&self) {
        self.shared.changed.until(|| matches!(*self.shared.place.lock(), Place::Lost)).await;
    }
}

impl Drop for ExportedState {
    fn drop(&mut self) {
        self.shared.move_to(Place::Lost);
    }
}

impl Shared {
    /// Returns the former place. A lost state stays lost.
    fn move_to(&self, new: Place) -> Place {
        let mut place = self.place.lock();
        let former = if matches!(*place, Place::Lost) { Place::Lost } else { std::mem::replace(&mut *place, new) };
        drop(place);

        self.changed.notify();
        former
    }

    fn view(&self) -> Option<Arc<dyn View>> {
        if let Place::Memory(view) = &*self.place.lock() { Some(view.clone()) } else { None }
    }

    async fn watch_view(self: Arc<Self>, job: Job, revoked: impl Future<Output = ()>, watch: Option<PinWatch>) {
        let spill_is_due = async {
            let watch = watch?;
            watch.until_spill_is_due().await;
            Some(watch.headroom().clone())
        };
        let headroom = tokio::select! {
            biased;
            Some(headroom) = spill_is_due => headroom,
            () = revoked => return drop(self.move_to(Place::Lost)),
        };

        let _relief = headroom.begin_relief();
        tracing::info!("spilling an export to a temporary file, because memory is short");
        let shared = self.clone();
        if let Err(error) = blocking(move || shared.spill(job, &headroom)).await.and_then(|spilled| spilled) {
            report_failure(&error);
            self.move_to(Place::Lost);
        }
    }

    /// Blocks.
    fn spill(&self, job: Job, headroom: &Headroom) -> io::Result<()> {
        let file = Arc::new(create_file(headroom)?);
        let Place::Memory(state) = self.move_to(Place::File(file.clone(), None)) else { return Ok(()) };
        let Some(mut view) = keyspace_of(&*state).cloned() else { return Ok(()) };
        drop(state);

        let mut written = Ok(());
        let mut append = |piece: &[u8]| {
            let mut batch = ChunkBatch::default();
            batch.add(u128::from(file.bytes()) + piece.len() as u128, |out| out.extend_from_slice(piece));
            written = file.append(&batch);
            self.changed.notify();

            let is_wanted = !matches!(*self.place.lock(), Place::Lost);
            if written.is_ok() && is_wanted { Continue(()) } else { Break(()) }
        };
        if let Continue(contents) = Export::drain_part(&mut view, job.target, job.buckets, &mut append) {
            self.move_to(Place::File(file, Some(contents)));
        }

        // As a state, the rest of the view is freed in steps.
        drop(state_of(view));
        written
    }

    /// Sends the pieces of a job, and an empty one if they are complete.
    async fn send(&self, job: Job, out: &mpsc::Sender<Bytes>) -> Option<()> {
        let mut sent = 0;
        if let Some(mut pieces) = self.view().map(|view| job.start(view)) {
            let forward = async {
                while let Some(piece) = pieces.recv().await {
                    let length = piece.len();
                    out.send(piece).await.ok().filter(|()| length > 0)?;
                    sent += length as u128;
                }
                Some(())
            };
            tokio::select! {
                biased;
                () = self.changed.until(|| self.view().is_none()) => {}
                ended = forward => return ended,
            }
        }

        if !job.is_survey {
            self.send_file(sent, out).await?;
        } else if sent == 0 {
            let Next::End(contents) = self.changed.find(|| self.next_from(u128::MAX)).await else { return None };
            out.send(vec![contents.0].into()).await.ok()?;
        }
        out.send(Bytes::new()).await.ok()
    }

    async fn send_file(&self, mut offset: u128, out: &mpsc::Sender<Bytes>) -> Option<()> {
        loop {
            let (file, end) = match self.changed.find(|| self.next_from(offset + 1)).await {
                Next::Read(file, end) => (file, end),
                Next::End(_) => return Some(()),
                Next::Fail => return None,
            };

            let read = blocking(move || file.read(end)).await.ok()?;
            let piece = Bytes::from(read.map_err(|error| report_failure(&error)).ok()?);
            let unsent = (end - offset) as usize;
            out.send(piece.slice(piece.len() - unsent..)).await.ok()?;
            offset = end;
        }
    }

    /// `None` while the spill has not reached this id.
    fn next_from(&self, first_id: u128) -> Option<Next> {
        let Place::File(file, contents) = self.place.lock().clone() else { return Some(Next::Fail) };
        match file.id_from(first_id) {
            Some(end) => Some(Next::Read(file, end)),
            None => contents.map(Next::End),
        }
    }
}
