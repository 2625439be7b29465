//! RDB files of a tenant's data, encoded as fast as their receiver reads them. `outgoing_key.rs` does the same for a
//! key of MIGRATE.
//!
//! An [`Export`] first takes the states of all shards at one instant. Each state stays on a member with a replica of
//! its shard, which encodes it on request, and stops when the receiver is dropped. Writing the file takes two passes
//! over the states: a *survey* finds the kinds of data, on which the header depends, and the second pass encodes them.
//!
//! A member runs only a few exports at a time, and ends the oldest if slow ones keep too much old data.

mod outgoing_key;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::{FutureExt, pending, select_all};
pub use quorate_keyspace::export::Target;
use quorate_keyspace::export::{Contents, END_OF_FILE};
use quorate_keyspace::rdb::crc64_after;
use quorate_keyspace::{ALL_BUCKETS, Buckets, ChangePosition, View, level};
use quorate_raft::{Capture, blocking, spawn};
use tokio::sync::{Mutex, mpsc};

pub use self::outgoing_key::OutgoingKey;
use super::router::Router;
use crate::backup::exported::ExportedState;
use crate::backup::rdb::Job;
use crate::backup::{HeldState, State, states};
use crate::shard::engine::{keyspace_of, state_of};
use crate::shard::executor::{ExecError, Executor, ExportTurn, Exporter};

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
    /// Whether a pass over the states has ended early. See [`Export::outcome`].
    has_failed: Arc<AtomicBool>,
}

/// What all clones of an [`Export`] share.
struct File {
    /// The state of each shard, the primary one first.
    parts: Vec<Part>,
    target: Target,
    /// The buckets whose keys the file has.
    buckets: Buckets,
    /// The result of the survey.
    contents: OnceLock<Contents>,
    /// Held while the states are read, because another member runs one job for each.
    reading: Mutex<()>,
    _turn: ExportTurn,
}

/// The state of one shard.
enum Part {
    /// This member has it.
    Here(ExportedState),
    /// Another member holds it for this one.
    Elsewhere(HeldState),
}

/// A pass over the state of a shard. The pieces of either end with an empty one, unless the pass fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Produces the one byte of its [`Contents`].
    Survey,
    /// Produces its data.
    Encode,
}

impl Part {
    /// `None` if the state has no keyspace.
    fn of(state: State, job: Job) -> Option<Self> {
        match state {
            State::Here(state) => ExportedState::new(state.view, job).map(Self::Here),
            State::Elsewhere(held) => Some(Self::Elsewhere(held)),
        }
    }
}

impl File {
    /// Starts a pass over one state, and returns its pieces.
    fn start(&self, part: &Part, pass: Pass) -> mpsc::Receiver<Bytes> {
        let job = Job { target: self.target, buckets: self.buckets, is_survey: pass == Pass::Survey };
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

    /// Surveys all states, unless that was done before. `None` if one is lost.
    async fn contents(&self) -> Option<Contents> {
        let _reading = self.reading.lock().await;
        if let Some(known) = self.contents.get() {
            return Some(*known);
        }

        // Other members must learn at once that their states are for an export, because they may have to spill them.
        // This member surveys its own one after another.
        let start_elsewhere = |part: &Part| matches!(part, Part::Elsewhere(_)).then(|| self.start(part, Pass::Survey));
        let begun = Vec::from_iter(self.parts.iter().map(start_elsewhere));

        let mut all = Contents::default();
        for (part, begun) in self.parts.iter().zip(begun) {
            let mut survey = begun.unwrap_or_else(|| self.start(part, Pass::Survey));
            all.0 |= survey.recv().await?.first()?;
            let _end = survey.recv().await?;
        }
        Some(*self.contents.get_or_init(|| all))
    }

    /// Sends the file without its checksum, and returns that. `None` if a state is lost, or the receiver has gone.
    async fn send(&self, out: &mpsc::Sender<Bytes>) -> Option<u64> {
        let header = self.contents().await?.header(self.target);
        let _reading = self.reading.lock().await;
        let mut crc = crc64_after(0, header);
        out.send(header.into()).await.ok()?;

        for part in &self.parts {
            let mut pieces = self.start(part, Pass::Encode);
            loop {
                let piece = pieces.recv().await?;
                if piece.is_empty() {
                    break;
                }
                out.send(piece.clone()).await.ok()?;
                crc = blocking(move || crc64_after(crc, &piece)).await.ok()?;
            }
        }

        out.send(Bytes::from_static(&[END_OF_FILE])).await.ok()?;
        Some(crc64_after(crc, &[END_OF_FILE]))
    }
}

/// Chooses the states for a file of these buckets, from those of all shards.
async fn usable_states(
    router: &Router,
    all: Vec<(Arc<Executor>, State)>,
    buckets: Buckets,
) -> Result<Vec<State>, ExecError> {
    let mut usable = Vec::new();
    for (shard, state) in all {
        if router.level() >= level::OUTBOXES {
            usable.push(state);
            continue;
        }

        // Below that level, other members may not know how to encode a state. Copying it is expensive, so shards
        // without any of the buckets are left out. The primary one has the functions.
        let is_needed = shard.engine().is_primary() || shard.engine().known(View::layout).buckets & buckets != 0;
        if is_needed {
            usable.push(Box::pin(copy_here(&shard, state)).await?);
        }
    }
    Ok(usable)
}

/// Brings the state of a shard to this member, if another one holds it.
async fn copy_here(shard: &Executor, state: State) -> Result<State, ExecError> {
    let State::Elsewhere(held) = state else { return Ok(state) };
    let engine = shard.engine();
    let flash = engine.flash_for_copy();
    if !engine.is_level_known() {
        return Err(ExecError::unavailable("This member is still loading its data; try again"));
    }

    // Without flash, the whole copy stays in memory.
    if flash.is_none() && !engine.memory().has_room_for(engine.known(View::data_bytes)) {
        return Err(ExecError::invalid(
            "this member has no room below maxmemory for the other shards: upgrade all members",
        ));
    }

    let Some(copy) = held.fetch(flash).await else {
        return Err(ExecError::unavailable("A member has failed that held one of the shards; try again"));
    };
    // An export does not use the state's position in the log.
    Ok(State::Here(Capture { index: 0, term: 0, leader: 0, view: state_of(copy) }))
}

/// The state of a tenant with one shard.
async fn only_state(executor: &Executor) -> Result<State, ExecError> {
    executor.check_replica()?;
    let revision = executor.catch_up().await?;
    let capture = executor.group().capture(None, executor.write_timeout()).await.map_err(ExecError::unavailable)?;

    // If the state lacks buckets, the tenant has been split, and this member's routes do not show that yet.
    let state = State::Here(capture);
    if state.revision() < revision || state.is_sharded() {
        return Err(ExecError::unavailable("This member lags behind; use another one"));
    }
    Ok(state)
}

/// Where the change log continues after a state of the primary shard.
fn change_position(primary: &State) -> ChangePosition {
    match primary {
        State::Here(state) => keyspace_of(&*state.view).map(View::change_position).unwrap_or_default(),
        State::Elsewhere(held) => held.position,
    }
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
        let primary = router.primary();
        let turn = Exporter::of(primary).turn().await?;

        let (states, buckets) = match Box::pin(states(router)).await? {
            Some(all) => (usable_states(router, all, buckets).await?, buckets),
            None => (vec![only_state(primary).await?], ALL_BUCKETS),
        };
        primary.check_data()?;

        // The change log has the changes of all buckets, so it cannot continue a file of only some.
        let position = if buckets == ALL_BUCKETS { change_position(&states[0]) } else { ChangePosition::default() };

        // A holder that runs short of memory must spill its state in the format of the export.
        let buckets = if has_keys { buckets } else { 0 };
        let job = Job { target, buckets, is_survey: false };
        for state in &states {
            if let State::Elsewhere(held) = state {
                held.announce_export(job).await;
            }
        }
        let parts: Option<Vec<Part>> = states.into_iter().map(|state| Part::of(state, job)).collect();
        let parts = parts.ok_or_else(|| ExecError::invalid("a shard's state has no keyspace"))?;

        let file = File { parts, target, buckets, contents: OnceLock::new(), reading: Mutex::new(()), _turn: turn };
        Ok(Self { file: Arc::new(file), position, has_failed: Arc::default() })
    }

    /// What the file lacks, because the target cannot hold it.
    pub async fn losses(&self) -> Vec<&'static str> {
        let contents = self.file.contents().await;
        self.has_failed.fetch_or(contents.is_none(), SeqCst);
        contents.unwrap_or_default().losses(self.file.target)
    }

    /// The size of the file. This takes as long as writing it.
    pub async fn size(&self) -> u64 {
        let mut pieces = self.clone().pieces();
        let mut size = 0;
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

            // The sender is dropped only afterwards, so a receiver that sees the end also sees the failure.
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
