//! Reads the keys that MIGRATE sends to another server.
//!
//! The leader encodes small keys, and returns them together. A large key would take too much time and memory for that.
//! So this member takes it from its own replica, and encodes it as fast as the receiver reads it. That counts as an
//! export.

use std::ops::ControlFlow::{Break, Continue};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use quorate_keyspace::rdb::Sink;
use quorate_keyspace::{Moment, View};
use quorate_raft::blocking;
use tokio::sync::mpsc;

use crate::backup::rdb::stream;
use crate::shard::executor::{ExecError, Executor, ExportTurn, Exporter, LARGE_BYTES, Portable};

/// A key that MIGRATE sends, with its state at one moment.
pub struct OutgoingKey {
    /// Its revision, as for WATCH.
    pub revision: u64,
    /// Its remaining TTL; `None` if it never expires.
    pub left_ms: Option<u64>,
    value: OutgoingValue,
}

// Earlier releases had these traits. The value is immutable, and its turn only ends when it is dropped.
impl UnwindSafe for OutgoingKey {}
impl RefUnwindSafe for OutgoingKey {}

enum OutgoingValue {
    /// In the format of DUMP.
    Encoded(Bytes),
    Large(Arc<LargeValue>),
}

/// A value that is not encoded yet.
struct LargeValue {
    value: quorate_keyspace::Portable,
    _turn: ExportTurn,
}

impl OutgoingKey {
    /// Like [`Executor::portables`], but a large key comes alone, and is not encoded yet.
    ///
    /// # Errors
    /// If no leader responds in time, or too many exports are running.
    pub async fn read(executor: &Executor, db: u16, keys: &[Bytes]) -> Result<Vec<Option<Self>>, ExecError> {
        // The sizes only choose the way, so the replica need not be current.
        let is_large = |view: &View, key: &Bytes| view.stored(db, key).is_some_and(|key| key.bytes() > LARGE_BYTES);
        let find_large = |view: &View, _: &Moment| keys.iter().position(|key| is_large(view, key));
        let (first_large, _moment) = executor.engine().look_at(executor.engine().applied_moment(), find_large).await;

        let count = match first_large {
            Some(0) => match Box::pin(Self::of_replica(executor, db, &keys[0])).await? {
                Some(large) => return Ok(vec![Some(large)]),
                None => 1,
            },
            // The caller's next call begins with the large key.
            Some(index) => index,
            None => keys.len(),
        };

        let found = Exporter::of(executor).portables(db, &keys[..count]).await?;
        Ok(found.into_iter().map(|key| key.map(Self::encoded)).collect())
    }

    fn encoded(key: Portable) -> Self {
        Self { revision: key.revision, left_ms: key.left_ms, value: OutgoingValue::Encoded(key.payload) }
    }

    /// Reads a key from this member's replica. `None` if the leader must decide: the replica lags, or the key is
    /// missing, locked or moved, or parts of it have expired.
    async fn of_replica(executor: &Executor, db: u16, key: &[u8]) -> Result<Option<Self>, ExecError> {
        let turn = Exporter::of(executor).turn().await?;
        let latest_revision = executor.catch_up().await?;

        let engine = executor.engine();
        let look = |view: &View, moment: &Moment| (view.portable(moment, db, key), view.revision());
        let ((found, seen_revision), moment) = engine.look_at(engine.moment(), look).await;
        executor.check_undisputed()?;
        let Some(value) = found else { return Ok(None) };

        let lags = seen_revision < latest_revision;
        let has_expired_parts = moment.hidden() != 0;
        if lags || has_expired_parts || moment.obstacle().is_some() || engine.integrity().is_damaged() {
            return Ok(None);
        }

        Ok(Some(Self {
            revision: value.revision(),
            left_ms: value.left_ms(),
            value: OutgoingValue::Large(Arc::new(LargeValue { value, _turn: turn })),
        }))
    }

    /// The size and the pieces of its value, in the format of DUMP.
    pub async fn payload(&self) -> (u64, mpsc::Receiver<Bytes>) {
        let large = match &self.value {
            OutgoingValue::Large(large) => large,
            OutgoingValue::Encoded(bytes) => {
                let (sender, pieces) = mpsc::channel(1);
                let _ = sender.try_send(bytes.clone());
                return (bytes.len() as u64, pieces);
            }
        };

        // RESP has the size before the data, so the value is encoded twice.
        let measured = large.clone();
        let size = measure(move |sink| _ = measured.value.write(sink)).await;
        if size == 0 {
            // A block is damaged. Pieces beyond the announced size would reach the target as commands.
            let (_, no_pieces) = mpsc::channel(1);
            return (size, no_pieces);
        }

        let sent = large.clone();
        (size, stream(move |sink| sent.value.write(sink)))
    }
}

/// Sets its flag when it is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Counts the bytes that `write` produces, on another thread. Stops it if this future is dropped. Returns 0 if it
/// fails.
async fn measure(write: impl FnOnce(Sink<'_>) + Send + 'static) -> u64 {
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let _cancel = CancelOnDrop(is_cancelled.clone());

    let count = move || {
        let mut size = 0;
        write(&mut |piece| {
            size += piece.len() as u64;
            if is_cancelled.load(Relaxed) { Break(()) } else { Continue(()) }
        });
        size
    };
    blocking(count).await.unwrap_or_default()
}
