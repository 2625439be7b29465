//! RDB files of a tenant's data, and keys for MIGRATE, encoded as fast as their receiver reads them.
//!
//! The encoding runs on another thread, and stops when its receiver is dropped. A member runs only a few at a time.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use bytes::Bytes;
pub use quorate_keyspace::export::Target;
use quorate_keyspace::rdb::Sink;
use quorate_keyspace::{ALL_BUCKETS, Buckets, ChangePosition, Moment, View, export};
use quorate_raft::{blocking, spawn};
use tokio::sync::mpsc;

use super::router::Router;
use crate::backup::joined;
use crate::shard::engine::{keyspace_of, state_of};
use crate::shard::executor::{ExecError, Executor, ExportTurn, LARGE_BYTES, Portable, Refusal};

/// The name under which clients know a series of the change log, as a replication id of Redis. It includes the group's UUID,
/// so a group that was restored or recovered has another one.
pub fn series_id(group: &str, series: u64) -> String {
    let group: String = group.chars().filter(char::is_ascii_hexdigit).take(24).collect();
    format!("{group:0>24}{series:016x}")
}

/// The state of a tenant at one moment.
#[derive(Clone)]
pub struct Export {
    view: Arc<dyn quorate_raft::View>,
    target: Target,
    has_keys: bool,
    /// Where the change log continues it.
    pub position: ChangePosition,
    turn: Arc<ExportTurn>,
}

impl Export {
    /// Takes a state with all writes that were acknowledged before. Without `has_keys`, the file holds only functions.
    ///
    /// # Errors
    /// If no leader confirms it in time, or too many exports are running.
    pub async fn of(router: &Router, target: Target, has_keys: bool) -> Result<Self, ExecError> {
        Self::of_buckets(router, target, has_keys, ALL_BUCKETS).await
    }

    /// The same with only the keys of some buckets, if the tenant has several shards.
    ///
    /// # Errors
    /// Like [`Export::of`].
    pub async fn of_buckets(
        router: &Router,
        target: Target,
        has_keys: bool,
        buckets: Buckets,
    ) -> Result<Self, ExecError> {
        let executor = router.primary();
        let unavailable = |why: String| ExecError::NotDone(Refusal::Unavailable(why));
        let turn = Arc::new(executor.export_turn().await?);
        if let Some(view) = Box::pin(joined(router, buckets)).await? {
            executor.check_data()?;
            return Ok(Self { view: state_of(view), target, has_keys, position: ChangePosition::default(), turn });
        }
        executor.check_replica()?;
        let revision = executor.latest_revision().await?;
        executor.until_applied(revision).await;
        executor.check_data()?;
        let state = executor.group().capture(None, executor.write_timeout()).await;
        let view = state.map_err(|error| unavailable(error.to_string()))?.view;
        let keyspace =
            keyspace_of(&*view).filter(|keyspace| keyspace.revision() >= revision && !keyspace.layout().is_sharded());
        let position =
            keyspace.ok_or_else(|| unavailable("This member lags behind; use another one".into()))?.change_position();
        Ok(Self { view, target, has_keys, position, turn })
    }

    /// Looks at the file. This blocks.
    fn look<T: Default>(self, look: impl FnOnce(export::Export<'_>) -> T) -> T {
        let Self { view, target, has_keys, turn: _turn, .. } = self;
        keyspace_of(&*view).map(|view| look(export::Export::new(view, target, has_keys))).unwrap_or_default()
    }

    /// What the file lacks, because the target cannot hold it.
    pub async fn losses(&self) -> Vec<&'static str> {
        let export = self.clone();
        blocking(move || export.look(|file| file.losses())).await.unwrap_or_default()
    }

    /// The size of the file. This takes as long as writing it.
    pub async fn size(&self) -> u64 {
        let export = self.clone();
        measure(move |sink| export.look(|file| _ = file.write(sink))).await
    }

    /// The pieces of the file.
    pub fn pieces(self) -> mpsc::Receiver<Bytes> {
        stream(move |sink| self.look(|file| _ = file.write(sink)))
    }
}

/// A key that MIGRATE sends, with its state at one moment.
pub struct OutgoingKey {
    /// Its revision, as for WATCH.
    pub revision: u64,
    /// Its remaining TTL; `None` if it never expires.
    pub left_ms: Option<u64>,
    value: OutgoingValue,
}

enum OutgoingValue {
    Encoded(Bytes),
    Large(Arc<(quorate_keyspace::Portable, ExportTurn)>),
}

impl OutgoingKey {
    /// Like [`Executor::portables`], but a large key comes alone, and is not encoded yet.
    ///
    /// # Errors
    /// If no leader responds in time, or too many exports are running.
    pub async fn read(executor: &Executor, db: u16, keys: &[Bytes]) -> Result<Vec<Option<Self>>, ExecError> {
        let is_small = |view: &View, key: &Bytes| view.stored(db, key).is_none_or(|key| key.bytes() <= LARGE_BYTES);
        let view = executor.engine().current();
        let first_large =
            executor.engine().when_loaded(move || keys.iter().position(|key| !is_small(&view, key))).await;
        if first_large == Some(0)
            && let Some(large) = Box::pin(Self::of_replica(executor, db, &keys[0])).await?
        {
            return Ok(vec![Some(large)]);
        }
        let found = executor.portables(db, &keys[..first_large.map_or(keys.len(), |at| at.max(1))]).await?;
        let encoded = |Portable { revision, left_ms, payload }| Self {
            revision,
            left_ms,
            value: OutgoingValue::Encoded(payload),
        };
        Ok(found.into_iter().map(|key| key.map(encoded)).collect())
    }

    /// Reads a key from this member's replica. `None` if the leader must decide: the replica lags, or the key is missing,
    /// locked or moved, or parts of it have expired.
    async fn of_replica(executor: &Executor, db: u16, key: &[u8]) -> Result<Option<Self>, ExecError> {
        let turn = executor.export_turn().await?;
        let revision = executor.latest_revision().await?;
        executor.until_applied(revision).await;
        let look = |view: &View, moment: &Moment| (view.portable(moment, db, key), view.revision());
        let ((found, seen), moment) = executor.engine().look_at(executor.engine().moment(), look).await;
        let is_current = seen >= revision && moment.hidden() == 0 && moment.obstacle().is_none();
        Ok(found.filter(|_| is_current).map(|key| Self {
            revision: key.revision(),
            left_ms: key.left_ms(),
            value: OutgoingValue::Large(Arc::new((key, turn))),
        }))
    }

    /// The size and the pieces of its value, in the format of DUMP.
    pub async fn payload(&self) -> (u64, mpsc::Receiver<Bytes>) {
        match &self.value {
            OutgoingValue::Encoded(bytes) => {
                let (sender, receiver) = mpsc::channel(1);
                let _ = sender.try_send(bytes.clone());
                (bytes.len() as u64, receiver)
            }
            OutgoingValue::Large(large) => {
                let (measured, sent) = (large.clone(), large.clone());
                let size = measure(move |sink| _ = measured.0.write(sink)).await;
                (size, stream(move |sink| _ = sent.0.write(sink)))
            }
        }
    }
}

/// Counts the bytes that `write` produces. Stops it if this future is dropped.
async fn measure(write: impl FnOnce(Sink<'_>) + Send + 'static) -> u64 {
    let waiting = Arc::new(());
    let caller = Arc::downgrade(&waiting);
    let count = move || {
        let mut size = 0;
        write(&mut |piece| {
            size += piece.len() as u64;
            if caller.strong_count() > 0 { Continue(()) } else { Break(()) }
        });
        size
    };
    blocking(count).await.unwrap_or_default()
}

/// The pieces that `write` produces. Stops it if the receiver is dropped.
fn stream(write: impl FnOnce(Sink<'_>) + Send + 'static) -> mpsc::Receiver<Bytes> {
    let (sender, receiver) = mpsc::channel(if cfg!(madsim) { 1 << 20 } else { 2 });
    let mut send = move |piece: &[u8]| {
        let is_sent = match Bytes::copy_from_slice(piece) {
            piece if piece.is_empty() => !sender.is_closed(),
            // The simulator has only one thread.
            piece if cfg!(madsim) => sender.try_send(piece).is_ok(),
            piece => sender.blocking_send(piece).is_ok(),
        };
        if is_sent { Continue(()) } else { Break(()) }
    };
    spawn(async move { _ = blocking(move || write(&mut send)).await });
    receiver
}
