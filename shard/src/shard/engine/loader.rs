//! Loads a state on several threads, which the keyspace crate itself does not have.
//!
//! The caller reads the chunks, and workers decode batches of them in turn. The caller inserts their results in the
//! same order, so only a bounded number of chunks is in memory besides the state.

use std::sync::mpsc::{Receiver, Sender, channel};

use quorate_keyspace::Corrupt;
use quorate_keyspace::snapshot::{self, Decoded, Decoder};
use quorate_raft::{ApplyError, Restore, View};

use super::freeing::FreedInBackground;
use super::views::{KeyspaceView, failed};

/// A batch ends with the chunk that reaches this size.
const BATCH_BYTES: usize = if cfg!(test) { 1 << 10 } else { 256 << 10 };
/// Maximum number of batches that each worker has got, and that are not inserted yet.
const WAITING: usize = 2;
/// More workers would only wait for the reader.
const MAX_WORKERS: usize = 8;

type Batch = Vec<(u128, Vec<u8>)>;

/// Its thread ends when this is dropped.
struct Worker {
    batches: Sender<Batch>,
    decoded: Receiver<Result<Vec<Decoded>, Corrupt>>,
}

struct Parallel {
    restore: FreedInBackground<snapshot::Restore>,
    workers: Vec<Worker>,
    batch: Batch,
    batch_bytes: usize,
    /// The numbers of batches that were sent, and inserted.
    sent: usize,
    placed: usize,
}

/// Creates a restore that decodes on one thread per processor.
pub(super) fn restore(restore: snapshot::Restore) -> Result<Box<dyn Restore>, ApplyError> {
    let count = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_WORKERS);
    let workers = (0..count).map(|_| worker(restore.decoder())).collect::<Result<_, _>>()?;
    let restore = FreedInBackground::new(restore);
    Ok(Box::new(Parallel { restore, workers, batch: Batch::new(), batch_bytes: 0, sent: 0, placed: 0 }))
}

fn worker(decoder: Decoder) -> Result<Worker, ApplyError> {
    let ((batches, queue), (results, decoded)) = (channel::<Batch>(), channel());
    let work = move || queue.into_iter().all(|batch| results.send(decoder.decode_all(&batch)).is_ok());
    let thread = std::thread::Builder::new().name("loader".to_owned()).spawn(work);
    thread.map_err(|error| ApplyError::new(format!("cannot start a thread to load the data: {error}")))?;
    Ok(Worker { batches, decoded })
}

fn panicked() -> ApplyError {
    ApplyError::new("a thread that loads the data panicked")
}

impl Parallel {
    /// Sends the current batch, and inserts earlier ones until at most `waiting` are left.
    fn advance(&mut self, waiting: usize) -> Result<(), ApplyError> {
        let worker = &self.workers[self.sent % self.workers.len()];
        worker.batches.send(std::mem::take(&mut self.batch)).map_err(|_| panicked())?;
        (self.sent, self.batch_bytes) = (self.sent + 1, 0);
        while self.sent - self.placed > waiting {
            let decoded = self.workers[self.placed % self.workers.len()].decoded.recv().map_err(|_| panicked())?;
            self.placed += 1;
            decoded
                .and_then(|chunks| chunks.into_iter().try_for_each(|chunk| self.restore.place(chunk)))
                .map_err(failed)?;
        }
        Ok(())
    }
}

impl Restore for Parallel {
    fn may_block(&self) -> bool {
        true
    }

    fn add(&mut self, chunk: u128, bytes: &[u8]) -> Result<(), ApplyError> {
        self.batch.push((chunk, bytes.to_vec()));
        self.batch_bytes += bytes.len();
        if self.batch_bytes < BATCH_BYTES { Ok(()) } else { self.advance(WAITING * self.workers.len()) }
    }

    fn finish(mut self: Box<Self>) -> Result<std::sync::Arc<dyn View>, ApplyError> {
        self.advance(0)?;
        let view = self.restore.into_inner().finish().map_err(failed)?;
        Ok(std::sync::Arc::new(KeyspaceView::new(view)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::{Keyspace, Stamp, UnitHead, UnitKind, encode_create_unit, encode_entry, encode_unit};

    use super::*;

    fn sample() -> snapshot::View {
        let mut keyspace = Keyspace::new(1, [0, 0]);
        let units: Vec<bytes::Bytes> = std::iter::once(encode_create_unit(2, [7, 8]))
            .chain((0..3000).map(|n| {
                let key = format!("key:{n}");
                let args: [&[u8]; 5] = [b"SET", key.as_bytes(), b"value", b"PX", b"100000"];
                let head = UnitHead { kind: UnitKind::Batch, proto: quorate_keyspace::Proto::Resp2, watches: &[] };
                encode_unit(head, [((n % 2) as u16, &args[..])].into_iter())
            }))
            .collect();
        let mut entry = bytes::BytesMut::new();
        encode_entry(Stamp { era: 0, time_ms: 5, seed: 6 }, &units, &mut entry);
        keyspace.apply(&entry, false).unwrap();
        keyspace.view()
    }

    fn chunks(view: &snapshot::View) -> Vec<(u128, Vec<u8>)> {
        let encoded = |id| {
            let mut bytes = Vec::new();
            view.encode(id, &mut bytes);
            (id, bytes)
        };
        view.chunks().map(|(id, _)| encoded(id)).collect()
    }

    #[test]
    fn parallel_loading_restores_the_state() {
        let view = sample();
        let mut loading = restore(snapshot::Restore::new(&view.header()).unwrap()).unwrap();
        for (id, bytes) in chunks(&view) {
            loading.add(id, &bytes).unwrap();
        }
        let loaded = loading.finish().unwrap();
        let loaded = &loaded.as_any().downcast_ref::<KeyspaceView>().unwrap().0;
        assert_eq!(chunks(loaded), chunks(&view));
        assert_eq!((loaded.header(), loaded.keys()), (view.header(), 3000));
    }

    #[test]
    fn a_damaged_chunk_fails_at_any_position() {
        let view = sample();
        let chunks = chunks(&view);
        for damaged in [0, chunks.len() / 2, chunks.len() - 1] {
            let mut loading = restore(snapshot::Restore::new(&view.header()).unwrap()).unwrap();
            let added = chunks.iter().enumerate().try_for_each(|(at, (id, bytes))| {
                let cut = if at == damaged { bytes.len() - 1 } else { bytes.len() };
                loading.add(*id, &bytes[..cut])
            });
            assert!(added.and_then(|()| loading.finish().map(drop)).is_err(), "{damaged}");
        }
        let mut loading = restore(snapshot::Restore::new(&view.header()).unwrap()).unwrap();
        for (id, bytes) in chunks.iter().chain(&chunks[..1]) {
            let _ = loading.add(*id, bytes);
        }
        assert!(loading.finish().is_err(), "the same chunk twice");
    }
}
