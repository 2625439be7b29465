//! Encodes one shard's part of an RDB file on another thread, as fast as its receiver reads it.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::Buckets;
use quorate_keyspace::export::{Export, Target};
use quorate_keyspace::rdb::Sink;
use quorate_raft::{View, blocking, spawn};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::shard::engine::keyspace_of;

/// What to encode of a view. Members send it to each other.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Job {
    #[serde(with = "TargetName")]
    pub(crate) target: Target,
    pub(crate) buckets: Buckets,
    /// Only the byte of its [`Contents`](quorate_keyspace::export::Contents).
    pub(crate) is_survey: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Target")]
enum TargetName {
    Redis6,
    Redis,
    Valkey,
}

impl Job {
    /// Returns the pieces. An empty one shows that they are complete.
    pub(crate) fn start(self, view: Arc<dyn View>) -> mpsc::Receiver<Bytes> {
        stream(move |sink| {
            let Some(view) = keyspace_of(&*view) else { return Break(()) };
            let part = Export::of_shard(view, self.target, self.buckets);
            if self.is_survey { sink(&[part.contents().0]) } else { part.write_part(sink) }
        })
    }
}

/// The pieces that `write` produces, and an empty one unless it breaks. Stops it if the receiver is dropped.
pub(crate) fn stream(write: impl FnOnce(Sink<'_>) -> ControlFlow<()> + Send + 'static) -> mpsc::Receiver<Bytes> {
    let (sender, receiver) = mpsc::channel(if cfg!(madsim) { 1 << 20 } else { 2 });
    let end = sender.clone();
    let mut send = move |piece: &[u8]| {
        let is_sent = match Bytes::copy_from_slice(piece) {
            piece if piece.is_empty() => !sender.is_closed(),
            // The simulator has only one thread.
            piece if cfg!(madsim) => sender.try_send(piece).is_ok(),
            piece => sender.blocking_send(piece).is_ok(),
        };
        if is_sent { Continue(()) } else { Break(()) }
    };
    spawn(async move {
        if blocking(move || write(&mut send)).await.is_ok_and(|flow| flow.is_continue()) {
            let _ = end.send(Bytes::new()).await;
        }
    });
    receiver
}
