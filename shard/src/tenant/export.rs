//! RDB files of a tenant's data, and keys for MIGRATE, encoded as fast as their receiver reads them.
//!
//! A member with a replica encodes each shard, and stops when the receiver is dropped. A member runs only a few at a
//! time, and ends the oldest if slow ones keep too much old data.

use std::io;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::{FutureExt, pending, select_all};
pub use quorate_keyspace::export::Target;
use quorate_keyspace::export::{Contents, END_OF_FILE};
use quorate_keyspace::rdb::{Sink, crc64_after};
use quorate_keyspace::{ALL_BUCKETS, Buckets, ChangePosition, Moment, View, level};
use quorate_raft::{Capture, blocking, spawn};
use tokio::sync::{Mutex, mpsc};

use super::router::Router;
use crate::backup::exported::ExportedState;
use crate::backup::rdb::{Job, stream};
use crate::backup::{HeldState, State, states};
use crate::shard::engine::{keyspace_of, state_of};
use crate::shard::executor::{ExecError, Executor, ExportTurn, LARGE_BYTES, Portable};

/// The name under which clients know a series of the change log, as a replication id of Redis. It includes the group's
/// UUID, so a group that was restored or recovered has another one.
pub fn series_id(group: &str, series: u64) -> String {
    let group: String = group.chars().filter(char::is_ascii_hexdigit).take(24).collect();
    format!("{group:0>24}{series:016x}")
}

/// The state of a tenant at one moment.
#[derive(Clone)]
pub struct Export {
    file: Arc<File>,
    /// Where the change log continues it.
    pub position: ChangePosition,
    has_failed: Arc<AtomicBool>,
}

struct File {
    /// Of each shard, the primary one first.
    parts: Vec<Part>,
    target: Target,
    buckets: Buckets,
    contents: OnceLock<Contents>,
    /// Held while the states are read, because another member runs one job for each.
    reading: Mutex<()>,
    _turn: ExportTurn,
}

/// The state of one shard.
enum Part {
    Here(ExportedState),
    Elsewhere(HeldState),
}

impl Part {
    fn of(state: State, job: Job) -> Option<Self> {
        match state {
            State::Here(state) => ExportedState::new(state.view, job).map(Self::Here),
            State::Elsewhere(held) => Some(Self::Elsewhere(held)),
        }
    }
}

impl File {
    fn start(&self, part: &Part, is_survey: bool) -> mpsc::Receiver<Bytes> {
        let job = Job { target: self.target, buckets: self.buckets, is_survey };
        match part {
            Part::Here(state) => state.start(job),
            Part::Elsewhere(held) => held.export(job),
        }
    }

    /// Ends when this member gives up one of its states.
    async fn until_lost(&self) {
        let losses = self.parts.iter().map(|part| match part {
            Part::Here(state) => state.until_lost().boxed(),
            Part::Elsewhere(_) => pending().boxed(),
        });
        select_all(Vec::from_iter(losses)).await;
    }

    async fn contents(&self) -> Option<Contents> {
        let _reading = self.reading.lock().await;
        if let Some(known) = self.contents.get() {
            return Some(*known);
        }

        // Other members must learn at once that their states are for an export, because they may have to spill them.
        let start_elsewhere = |part: &Part| matches!(part, Part::Elsewhere(_)).then(|| self.start(part, true));
        let begun = Vec::from_iter(self.parts.iter().map(start_elsewhere));

        let mut all = Contents::default();
        for (part, begun) in self.parts.iter().zip(begun) {
            let mut survey = begun.unwrap_or_else(|| self.start(part, true));
            all.0 |= survey.recv().await?.first()?;
            survey.recv().await?;
        }
        Some(*self.contents.get_or_init(|| all))
    }

    /// Sends all but the checksum, and returns that.
    async fn send(&self, out: &mpsc::Sender<Bytes>) -> Option<u64> {
        let header = self.contents().await?.header(self.target);
        let (_reading, mut crc) = (self.reading.lock().await, crc64_after(0, header));
        out.send(header.into()).await.ok()?;
        for part in &self.parts {
            let mut pieces = self.start(part, false);
            while let Some(piece) = Some(pieces.recv().await?).filter(|piece| !piece.is_empty()) {
                out.send(piece.clone()).await.ok()?;
                crc = blocking(move || crc64_after(crc, &piece)).await.ok()?;
            }
        }
        out.send(Bytes::from_static(&[END_OF_FILE])).await.ok()?;
        Some(crc64_after(crc, &[END_OF_FILE]))
    }
}

/// The state of a shard whose holder may be too old to encode it, on this member.
async fn copy_here(shard: &Executor, state: State) -> Result<State, ExecError> {
    let State::Elsewhere(held) = state else { return Ok(state) };
    let (engine, flash) = (shard.engine(), shard.engine().flash_for_copy());
    if !engine.is_level_known() {
        return Err(ExecError::unavailable("This member is still loading its data; try again"));
    }
    if flash.is_none() && !engine.memory().has_room_for(engine.known(View::data_bytes)) {
        return Err(ExecError::invalid(
            "this member has no room below maxmemory for the other shards: upgrade all members",
        ));
    }
    let failed = || ExecError::unavailable("A member has failed that held one of the shards; try again");
    let view = state_of(held.fetch(flash).await.ok_or_else(failed)?);
    Ok(State::Here(Capture { index: 0, term: 0, leader: 0, view }))
}

/// The state of a tenant with one shard.
async fn only_state(executor: &Executor) -> Result<State, ExecError> {
    executor.check_replica()?;
    let revision = executor.catch_up().await?;
    let state =
        State::Here(executor.group().capture(None, executor.write_timeout()).await.map_err(ExecError::unavailable)?);
    if state.revision() < revision || state.is_sharded() {
        return Err(ExecError::unavailable("This member lags behind; use another one"));
    }
    Ok(state)
}

impl Export {
    /// Takes a state with all writes that were acknowledged before. Without `has_keys`, the file holds only functions.
    ///
    /// # Errors
    /// If no leader confirms it in time, or too many exports are running.
    pub async fn of(router: &Router, target: Target, has_keys: bool) -> Result<Self, ExecError> {
        Self::of_buckets(router, target, has_keys, ALL_BUCKETS).await
    }

    /// Like [`Export::of`], with only the keys of some buckets, if the tenant has several shards.
    ///
    /// # Errors
    /// Like [`Export::of`].
    pub async fn of_buckets(
        router: &Router,
        target: Target,
        has_keys: bool,
        buckets: Buckets,
    ) -> Result<Self, ExecError> {
        let (primary, mut parts) = (router.primary(), Vec::new());
        let _turn = primary.export_turn().await?;
        let shards = Box::pin(states(router)).await?;
        let buckets = if shards.is_some() { buckets } else { ALL_BUCKETS };
        if shards.is_none() {
            parts.push(only_state(primary).await?);
        }
        for (shard, state) in shards.into_iter().flatten() {
            if router.level() >= level::OUTBOXES {
                parts.push(state);
            } else if shard.engine().is_primary() || shard.engine().known(View::layout).buckets & buckets != 0 {
                parts.push(Box::pin(copy_here(&shard, state)).await?);
            }
        }
        primary.check_data()?;
        let position = match &parts[0] {
            _ if buckets != ALL_BUCKETS => ChangePosition::default(),
            State::Here(state) => keyspace_of(&*state.view).map(View::change_position).unwrap_or_default(),
            State::Elsewhere(held) => held.position,
        };
        let (buckets, contents, reading) = (if has_keys { buckets } else { 0 }, OnceLock::new(), Mutex::new(()));
        let job = Job { target, buckets, is_survey: false };
        for part in &parts {
            if let State::Elsewhere(held) = part {
                held.announce_export(job).await;
            }
        }

        let parts: Option<Vec<Part>> = parts.into_iter().map(|state| Part::of(state, job)).collect();
        let parts = parts.ok_or_else(|| ExecError::invalid("a shard's state has no keyspace"))?;
        let file = Arc::new(File { parts, target, buckets, contents, reading, _turn });
        Ok(Self { file, position, has_failed: Arc::default() })
    }

    /// What the file lacks, because the target cannot hold it.
    pub async fn losses(&self) -> Vec<&'static str> {
        let contents = self.file.contents().await;
        self.has_failed.fetch_or(contents.is_none(), SeqCst);
        contents.unwrap_or_default().losses(self.file.target)
    }

    /// The size of the file. This takes as long as writing it.
    pub async fn size(&self) -> u64 {
        let (mut pieces, mut size) = (self.clone().pieces(), 0);
        while let Some(piece) = pieces.recv().await {
            size += piece.len() as u64;
        }
        size
    }

    /// The pieces of the file. They end early if the member fails that holds a shard, or if a view is revoked: see
    /// [`Export::outcome`].
    pub fn pieces(self) -> mpsc::Receiver<Bytes> {
        let (sender, pieces) = mpsc::channel(1);
        spawn(async move {
            let crc = tokio::select! {
                biased;
                () = sender.closed() => None,
                () = self.file.until_lost() => None,
                crc = self.file.send(&sender) => crc,
            };
            match crc {
                Some(crc) => _ = sender.send(Bytes::copy_from_slice(&crc.to_le_bytes())).await,
                None => self.has_failed.store(true, SeqCst),
            }
        });
        pieces
    }

    /// Returns a function that fails if the losses, the size or the pieces were incomplete.
    pub fn outcome(&self) -> impl Fn() -> io::Result<()> + Send + use<> {
        const FAILED: &str = "the member with a shard has failed, has neither memory nor disk space for the export, or several \
                              slow exports have kept too much old data";
        let has_failed = self.has_failed.clone();
        move || if has_failed.load(SeqCst) { Err(io::Error::other(FAILED)) } else { Ok(()) }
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
        let find_large = |view: &View, _: &Moment| keys.iter().position(|key| !is_small(view, key));
        let (first_large, _) = executor.engine().look_at(executor.engine().applied_moment(), find_large).await;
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

    /// Reads a key from this member's replica. `None` if the leader must decide: the replica lags, or the key is
    /// missing, locked or moved, or parts of it have expired.
    async fn of_replica(executor: &Executor, db: u16, key: &[u8]) -> Result<Option<Self>, ExecError> {
        let turn = executor.export_turn().await?;
        let revision = executor.catch_up().await?;
        let look = |view: &View, moment: &Moment| (view.portable(moment, db, key), view.revision());
        let ((found, seen), moment) = executor.engine().look_at(executor.engine().moment(), look).await;
        let is_current = seen >= revision && moment.hidden() == 0 && moment.obstacle().is_none();
        Ok(found.filter(|_| is_current && !executor.engine().integrity().is_damaged()).map(|key| Self {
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
                if size == 0 {
                    // A block is damaged. Pieces beyond the announced size would reach the target as commands.
                    return (size, mpsc::channel(1).1);
                }
                (size, stream(move |sink| sent.0.write(sink)))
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
