//! Encodes a backup from a view piece by piece, on demand.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use quorate_raft::{Capture, READ_AHEAD_CHUNKS, View};
use quorate_storage::backup::{Encoder, Head, PIECE_BYTES, begin_bundle};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::catalog::TenantRecord;
use crate::shard::engine::spill::{chunks_after, keys_by_database, spilling};

/// Who takes a backup, and when.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Label {
    pub(super) group_uuid: [u8; 16],
    pub(super) member: u64,
    pub(super) taken_ms: u64,
}

/// Asks another member for the next piece of a backup, or without a label for bare chunks. An empty one is the end.
pub(super) type Puller = mpsc::Sender<(Option<Label>, oneshot::Sender<Bytes>)>;

/// Takes the id of the next chunk to encode, and reads ahead from flash.
pub(super) fn next_id(view: &dyn View, ids: &mut std::vec::IntoIter<u128>) -> Option<u128> {
    if ids.len().is_multiple_of(READ_AHEAD_CHUNKS) {
        view.read_ahead(&ids.as_slice()[..ids.len().min(READ_AHEAD_CHUNKS)]);
    }
    ids.next()
}

/// A further backup of a bundle.
pub(super) enum Part {
    Here(Box<Source>),
    Elsewhere(Puller, Label),
}

/// An iterator over the encoded backup. It holds the remaining chunks of the view, plus one block and one encoded
/// chunk. It blocks while another member encodes a tenant, and ends early if that member fails, or a spill does.
pub struct Source {
    head: Option<Head>,
    encoder: Option<Encoder>,
    view: Arc<dyn View>,
    chunks: std::vec::IntoIter<u128>,
    /// The last chunk that was encoded.
    last: Option<u128>,
    chunk: Vec<u8>,
    /// The start of a bundle, and its further backups.
    bundle: Option<Bytes>,
    others: VecDeque<Part>,
}

impl Source {
    /// Creates a backup of that state.
    pub fn new(group_uuid: [u8; 16], member: u64, taken_ms: u64, state: Capture) -> Self {
        Self::labelled(Label { group_uuid, member, taken_ms }, state)
    }

    pub(super) fn labelled(Label { group_uuid, member, taken_ms }: Label, state: Capture) -> Self {
        let Capture { index, term, leader, view } = state;
        let head = Head {
            program: concat!("quorate ", env!("CARGO_PKG_VERSION")).to_owned(),
            group_uuid,
            member,
            term,
            leader,
            index,
            taken_ms,
            databases: keys_by_database(&*view),
            chunks: view.chunks().count() as u64,
            state: view.header(),
        };
        Self {
            head: Some(head),
            encoder: None,
            view: spilling(view),
            chunks: Default::default(),
            last: None,
            chunk: Vec::new(),
            bundle: None,
            others: Default::default(),
        }
    }

    /// Bundles this backup of `default` with those of the other tenants.
    pub(super) fn followed_by(self, others: Vec<(TenantRecord, Part)>) -> Self {
        if others.is_empty() {
            return self;
        }
        let (tenants, others): (Vec<TenantRecord>, VecDeque<Part>) = others.into_iter().unzip();
        let bundle = begin_bundle(1 + others.len() as u32, &serde_json::to_vec(&tenants).unwrap_or_default());
        Self { bundle: Some(bundle.into()), others, ..self }
    }

    fn next_chunk(&mut self) -> Option<u128> {
        if self.chunks.as_slice().is_empty() {
            self.chunks = chunks_after(&*self.view, self.last).into_iter();
        }
        self.last = next_id(&*self.view, &mut self.chunks);
        self.last
    }

    /// Converts the iterator to a reader of the same bytes.
    pub fn into_read(self) -> impl Read {
        SourceReader { source: self, piece: Bytes::new() }
    }
}

struct SourceReader {
    source: Source,
    piece: Bytes,
}

impl Read for SourceReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            self.piece = self.source.next().unwrap_or_default();
        }
        let taken = self.piece.split_to(buffer.len().min(self.piece.len()));
        buffer[..taken.len()].copy_from_slice(&taken);
        Ok(taken.len())
    }
}

impl Iterator for Source {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(bundle) = self.bundle.take() {
            return Some(bundle);
        }
        while self.head.is_none() && self.encoder.is_none() {
            match self.others.pop_front()? {
                Part::Here(next) => *self = Self { others: std::mem::take(&mut self.others), ..*next },
                Part::Elsewhere(puller, label) => {
                    let (done, piece) = oneshot::channel();
                    let Some(piece) =
                        puller.blocking_send((Some(label), done)).ok().and_then(|()| piece.blocking_recv().ok())
                    else {
                        tracing::warn!(
                            "a backup is incomplete, because a member has failed that held one of its tenants"
                        );
                        self.others.clear();
                        return None;
                    };
                    if !piece.is_empty() {
                        self.others.push_front(Part::Elsewhere(puller, label));
                        return Some(piece);
                    }
                }
            }
        }
        let mut out = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
        if let Some(head) = self.head.take() {
            self.encoder = Some(Encoder::begin(&head, &mut out));
        }
        let mut encoder = self.encoder.take()?;
        while out.len() < PIECE_BYTES {
            let id = self.next_chunk();
            self.chunk.clear();
            id.inspect(|id| self.view.encode(*id, &mut self.chunk));
            if self.view.failure().is_some() {
                self.others.clear();
                return None;
            }

            let Some(id) = id else {
                let _ = encoder.end(&mut out);
                return Some(out.into());
            };
            encoder.chunk(id, &self.chunk, &mut out);
        }
        // Release each chunk after it is encoded, so that concurrent writes do not keep the whole old state in memory.
        if let (Some(id), Some(view)) = (self.last, Arc::get_mut(&mut self.view)) {
            view.release(id);
        }
        // Return the memory of an exceptionally large slot.
        self.chunk.shrink_to(PIECE_BYTES);
        self.encoder = Some(encoder);
        Some(out.into())
    }
}

#[cfg(test)]
mod tests {
    use std::any::Any;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use super::*;

    const CHUNKS: u128 = 100;

    /// Chunks of 16 KB that count how many were released.
    struct Counting(Arc<AtomicU64>);

    impl View for Counting {
        fn header(&self) -> Vec<u8> {
            Vec::new()
        }

        fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
            Box::new((0..CHUNKS).map(|id| (id, 1)))
        }

        fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
            assert!(chunk as u64 >= self.0.load(Relaxed), "it was let go of");
            out.resize(16 << 10, 7);
        }

        fn digest(&self, _chunk: u128, _buffer: &mut Vec<u8>) -> u128 {
            0
        }

        fn release(&mut self, upto: u128) {
            self.0.store(upto as u64 + 1, Relaxed);
        }

        fn as_any(&self) -> &dyn Any {
            self
        }
    }

    #[test]
    fn sent_chunks_are_released() {
        let released = Arc::new(AtomicU64::new(0));
        let view = Arc::new(Counting(released.clone()));
        let mut source = Source::new([1; 16], 1, 5, Capture { index: 9, term: 4, leader: 1, view });
        assert!(source.next().is_some());
        let some = released.load(Relaxed);
        assert!(some > 0 && u128::from(some) < CHUNKS, "{some} of {CHUNKS} with the first piece");
        assert!(source.count() > 1);
        assert!(u128::from(released.load(Relaxed)) > CHUNKS / 2, "the end holds nothing worth the while");
    }
}
