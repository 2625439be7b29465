//! Loads a state on several threads, which the keyspace crate itself does not have.
//!
//! The caller reads the chunks, and workers decode them in turn. The caller inserts their results in the same order, so only a
//! bounded number of chunks is in memory besides the state.

use std::sync::mpsc::{Receiver, Sender, channel};

use quorate_keyspace::Corrupt;
use quorate_keyspace::snapshot::{self, Decoded, Decoder};
use quorate_raft::{ApplyError, Restore, View};

use super::freeing::FreedInBackground;
use super::views::{KeyspaceView, failed};

/// Maximum number of chunks that each worker has got, and that are not inserted yet.
const WAITING: usize = 32;
/// More workers would only wait for the reader.
const MAX_WORKERS: usize = 8;
/// With flash, each worker waits for its writes.
const FLASH_WORKERS: usize = 16;

/// Its thread ends when this is dropped.
struct Worker {
    chunks: Sender<(u128, Vec<u8>)>,
    decoded: Receiver<Result<Decoded, Corrupt>>,
}

struct Parallel {
    restore: FreedInBackground<snapshot::Restore>,
    workers: Vec<Worker>,
    /// The numbers of chunks that were added, and inserted.
    added: usize,
    placed: usize,
}

/// Creates a restore that decodes on one thread per processor, or on more if it writes to flash.
pub(super) fn restore(restore: snapshot::Restore, has_flash: bool) -> Result<Box<dyn Restore>, ApplyError> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let count = if has_flash { FLASH_WORKERS } else { processors.min(MAX_WORKERS) };
    let workers = (0..count).map(|_| worker(restore.decoder())).collect::<Result<_, _>>()?;
    Ok(Box::new(Parallel { restore: FreedInBackground::new(restore), workers, added: 0, placed: 0 }))
}

fn worker(decoder: Decoder) -> Result<Worker, ApplyError> {
    let ((chunks, queue), (results, decoded)) = (channel::<(u128, Vec<u8>)>(), channel());
    let work = move || queue.into_iter().all(|(chunk, bytes)| results.send(decoder.decode(chunk, &bytes)).is_ok());
    let thread = std::thread::Builder::new().name("loader".to_owned()).spawn(work);
    thread.map_err(|error| ApplyError::new(format!("cannot start a thread to load the data: {error}")))?;
    Ok(Worker { chunks, decoded })
}

fn panicked() -> ApplyError {
    ApplyError::new("a thread that loads the data panicked")
}

impl Parallel {
    /// Inserts chunks until at most `waiting` are left.
    fn place(&mut self, waiting: usize) -> Result<(), ApplyError> {
        while self.added - self.placed > waiting {
            let decoded = self.workers[self.placed % self.workers.len()].decoded.recv().map_err(|_| panicked())?;
            self.placed += 1;
            self.restore.place(decoded.map_err(failed)?).map_err(failed)?;
        }
        Ok(())
    }
}

impl Restore for Parallel {
    fn may_block(&self) -> bool {
        true
    }

    fn add(&mut self, chunk: u128, bytes: &[u8]) -> Result<(), ApplyError> {
        let worker = &self.workers[self.added % self.workers.len()];
        worker.chunks.send((chunk, bytes.to_vec())).map_err(|_| panicked())?;
        self.added += 1;
        self.place(WAITING * self.workers.len())
    }

    fn finish(mut self: Box<Self>) -> Result<std::sync::Arc<dyn View>, ApplyError> {
        self.place(0)?;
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
        encode_entry(Stamp { time_ms: 5, seed: 6 }, &units, &mut entry);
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
        let mut loading = restore(snapshot::Restore::new(&view.header()).unwrap(), false).unwrap();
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
            let mut loading = restore(snapshot::Restore::new(&view.header()).unwrap(), false).unwrap();
            let added = chunks.iter().enumerate().try_for_each(|(at, (id, bytes))| {
                let cut = if at == damaged { bytes.len() - 1 } else { bytes.len() };
                loading.add(*id, &bytes[..cut])
            });
            assert!(added.and_then(|()| loading.finish().map(drop)).is_err(), "{damaged}");
        }
        let mut loading = restore(snapshot::Restore::new(&view.header()).unwrap(), false).unwrap();
        for (id, bytes) in chunks.iter().chain(&chunks[..1]) {
            let _ = loading.add(*id, bytes);
        }
        assert!(loading.finish().is_err(), "the same chunk twice");
    }
}
