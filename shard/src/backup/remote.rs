//! The state of a group that another member holds for a backup, an export or a move, and encodes piece by piece.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use quorate_common::memory::{Hold, Pressure};
use quorate_common::wire::{get_bytes, put_bytes};
use quorate_keyspace::flash::Flash;
use quorate_keyspace::{ChangePosition, Restore, View};
use quorate_raft::services::{STATES, service_fn};
use quorate_raft::{Capture, MemberId, blocking, spawn};
use quorate_storage::backup::PIECE_BYTES;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::exported::ExportedState;
use super::rdb::Job;
use super::source::{Label, Puller, Source, next_id};
use crate::shard::engine::spill::spilling;
use crate::shard::engine::{PinWatch, keyspace_of, state_of};
use crate::shard::executor::Executor;

/// How long a member may take to apply what a leader has.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// A state is dropped after this time without a request.
const HELD_FOR: Duration = Duration::from_secs(30);
/// The interval of requests that only keep it.
const KEEP_EVERY: Duration = Duration::from_secs(5);

/// JSON. An answer begins with 1, unless the request has failed.
#[derive(Serialize, Deserialize)]
enum ViewRequest {
    /// Takes a view that includes this entry. The answer has its revision, its number of keys, whether it is one of
    /// several shards, and the end of its change log.
    Hold(u64),
    /// Like `Hold`, for only the buckets that the group has released in this move.
    HoldReleased(u64),
    /// Asks for the header of the view, and then for its next chunks, each with its id and its length; there are none
    /// at the end.
    Chunks,
    /// Asks for the next piece of the backup; there is none at its end.
    Next(Label),
    /// Begins to encode a part of an RDB file, from level 5 on.
    Export(Job),
    /// Asks for its next piece. The answer is empty while there is none; otherwise a 1 follows the piece.
    Piece,
    Keep,
    Release,
}

type Asked = (ViewRequest, oneshot::Sender<Bytes>);
/// The held states, by the member that has asked and its token.
type Held = BTreeMap<(MemberId, u64), mpsc::Sender<Asked>>;

/// Starts to hold states for other members.
pub(crate) fn serve_states(executor: &Arc<Executor>) {
    let (weak, held) = (Arc::downgrade(executor), Arc::<Mutex<Held>>::default());
    let service = service_fn(move |from, body| {
        let answer = answer(weak.upgrade(), held.clone(), from, body);
        async { answer.await.map_or_else(|| vec![vec![0].into()], |bytes| vec![vec![1].into(), bytes]) }
    });
    executor.node().serve(executor.group().service(STATES), service);
}

async fn answer(executor: Option<Arc<Executor>>, held: Arc<Mutex<Held>>, from: MemberId, body: Bytes) -> Option<Bytes> {
    let (token, request) = serde_json::from_slice(&body).ok()?;
    let state = match request {
        ViewRequest::Hold(index) => executor?.group().capture(Some(index), APPLY_TIMEOUT).await.ok()?,
        ViewRequest::HoldReleased(number) => {
            let executor = executor.filter(|executor| !executor.engine().integrity().is_damaged());
            let view = state_of(executor?.engine().with(|view| view.released(number))?);
            Capture { index: 0, term: 0, leader: 0, view }
        }
        request => {
            let ((done, answer), holder) = (oneshot::channel(), held.lock().get(&(from, token))?.clone());
            holder.send((request, done)).await.ok()?;
            return answer.await.ok();
        }
    };
    let view = keyspace_of(&*state.view)?;
    let ChangePosition { id, index, offset, .. } = view.change_position();
    let facts = [view.revision(), view.keys(), is_partial(view).into(), id, index, offset];
    let (requests, asked) = mpsc::channel(1);
    held.lock().insert((from, token), requests);
    spawn(async move {
        hold(state, asked).await;
        held.lock().remove(&(from, token));
    });
    Some(facts.map(u64::to_be_bytes).concat().into())
}

/// Whether other groups have buckets or changes of the view's tenant.
pub(super) fn is_partial(view: &View) -> bool {
    view.layout().is_sharded() || view.has_outbox()
}

async fn hold(state: Capture, mut asked: mpsc::Receiver<Asked>) -> Option<()> {
    let (mut state, mut source, mut ids, mut pieces) = (Some(state), None, None, None);
    let mut exported: Option<ExportedState> = None;
    loop {
        let watch = state.as_ref().and_then(|state| keyspace_of(&*state.view)).and_then(PinWatch::of);
        let (request, done) = tokio::select! {
            biased;
            Some(()) = OptionFuture::from(exported.as_ref().map(ExportedState::until_lost)) => return None,
            asked = timeout(HELD_FOR, asked.recv()) => asked.ok()??,
            // An export would have begun by now, so this state waits for its place in a backup.
            Some(()) = OptionFuture::from(watch.as_ref().map(PinWatch::until_spill_is_due)) => {
                state = state.map(|state| Capture { view: spilling(state.view), ..state });
                continue;
            }
        };
        let mut piece = None;
        match request {
            ViewRequest::Next(label) => {
                let (state, begun) = (state.take(), source.take());
                let encode = move || {
                    let mut source = begun.or_else(|| Some(Source::labelled(label, state?)))?;
                    Some((source.next(), Some(source)))
                };
                (piece, source) = blocking(encode).await.ok()??;
            }
            ViewRequest::Chunks => {
                let (view, rest) = (state.as_ref()?.view.clone(), ids.take());
                (piece, ids) = blocking(move || next_chunks(&*view, rest))
                    .await
                    .ok()
                    .map(|(piece, rest)| (Some(piece), Some(rest)))?;
                if state.as_ref()?.view.failure().is_some() {
                    return None;
                }
            }
            ViewRequest::Export(job) => {
                if let Some(state) = state.take() {
                    exported = ExportedState::new(state.view, job);
                }
                pieces = Some(exported.as_ref()?.start(job));
            }
            ViewRequest::Piece => {
                if let Ok(next) = timeout(KEEP_EVERY, pieces.as_mut()?.recv()).await {
                    piece = Some([&next?[..], &[1]].concat().into());
                }
            }
            ViewRequest::Keep => {}
            ViewRequest::Hold(_) | ViewRequest::HoldReleased(_) | ViewRequest::Release => return None,
        }
        let _ = done.send(piece.unwrap_or_default());
    }
}

type Ids = std::vec::IntoIter<u128>;

/// The answer to [`ViewRequest::Chunks`], and the chunks that are left after it.
fn next_chunks(view: &dyn quorate_raft::View, rest: Option<Ids>) -> (Bytes, Ids) {
    let Some(mut rest) = rest else {
        return (view.header().into(), view.chunks().map(|(id, _)| id).collect::<Vec<_>>().into_iter());
    };
    let (mut out, mut chunk) = (BytesMut::new(), Vec::new());
    while out.len() < PIECE_BYTES
        && let Some(id) = next_id(view, &mut rest)
    {
        chunk.clear();
        view.encode(id, &mut chunk);
        out.put_u128(id);
        put_bytes(&mut out, &chunk);
    }
    (out.freeze(), rest)
}

/// A state that another member holds until this is dropped.
pub struct HeldState {
    /// Its revision.
    pub revision: u64,
    /// Its number of keys.
    pub keys: u64,
    pub(super) is_sharded: bool,
    /// Without its checksum.
    pub(crate) position: ChangePosition,
    pub(super) puller: Puller,
    holder: Holder,
}

/// Where a state is held.
#[derive(Clone)]
struct Holder {
    executor: Arc<Executor>,
    member: MemberId,
    token: u64,
}

impl Holder {
    async fn ask(&self, request: ViewRequest) -> Option<Bytes> {
        let (body, service) = (serde_json::to_vec(&(self.token, request)).ok()?, self.executor.group().service(STATES));
        let mut answer = self.executor.node().call(self.member, service, body.into(), HELD_FOR).await.ok()?;
        (answer.try_get_u8().ok()? == 1).then_some(answer)
    }
}

impl HeldState {
    /// Asks the leader to hold its state, once it has applied an entry.
    pub(super) async fn take(executor: Arc<Executor>, index: u64) -> Option<Self> {
        Self::ask(executor, ViewRequest::Hold(index)).await
    }

    /// Asks the leader to hold the buckets that it has released in a move.
    pub(crate) async fn of_move(executor: Arc<Executor>, number: u64) -> Option<Self> {
        Self::ask(executor, ViewRequest::HoldReleased(number)).await
    }

    /// Tells the holder that the state is for an export. If it ran short of memory before the first job, it would spill
    /// a backup.
    pub(crate) async fn announce_export(&self, job: Job) {
        // The first job reports a failure.
        self.holder.ask(ViewRequest::Export(job)).await;
    }

    /// Like [`Job::start`] on the member that holds the state. It ends an earlier job.
    pub(crate) fn export(&self, job: Job) -> mpsc::Receiver<Bytes> {
        let ((sender, pieces), holder) = (mpsc::channel(1), self.holder.clone());
        spawn(async move {
            holder.ask(ViewRequest::Export(job)).await?;
            while !sender.is_closed() {
                let answer = holder.ask(ViewRequest::Piece).await?;
                let Some(size) = answer.len().checked_sub(1) else { continue };
                sender.send(answer.slice(..size)).await.ok().filter(|()| size > 0)?;
            }
            Some(())
        });
        pieces
    }

    /// Copies the state to this member. Its keys go to `flash`, if there is one.
    pub(crate) async fn fetch(self, flash: Option<Flash>) -> Option<View> {
        let next = async || {
            let (done, piece) = oneshot::channel();
            self.puller.send((None, done)).await.ok()?;
            piece.await.ok()
        };
        let (_hold, mut restore) = (Hold::default(), Restore::new(&next().await?).ok()?);
        if let Some(flash) = flash {
            restore = restore.with_flash(flash);
        }

        let headroom = self.holder.executor.engine().memory().local.headroom();
        let mut copied_bytes = 0;
        loop {
            let is_short = || copied_bytes > headroom.share() && headroom.pressure() == Pressure::Critical;
            headroom.until_relieved(|_| is_short()).await;
            if is_short() {
                tracing::warn!(
                    "a copy of another member's keys does not fit into memory-limit. If this repeats, add memory"
                );
                return None;
            }

            let mut piece = next().await?;
            copied_bytes += piece.len();
            if piece.is_empty() {
                return blocking(move || restore.finish().ok()).await.ok()?;
            }
            let add = move || {
                while !piece.is_empty() {
                    restore.add(piece.try_get_u128().ok()?, &get_bytes(&mut piece).ok()?).ok()?;
                }
                Some(restore)
            };
            restore = blocking(add).await.ok()??;
        }
    }

    async fn ask(executor: Arc<Executor>, hold: ViewRequest) -> Option<Self> {
        let holder = Holder { member: executor.group().leader()?.0, token: executor.engine().random(), executor };
        let asked = holder.clone();
        let ask = async move |request: ViewRequest| asked.ask(request).await;
        let mut facts = timeout(2 * APPLY_TIMEOUT, ask(hold)).await.ok()??;
        let (puller, mut pulls) = mpsc::channel::<(Option<Label>, oneshot::Sender<Bytes>)>(1);
        spawn(async move {
            loop {
                match timeout(KEEP_EVERY, pulls.recv()).await {
                    Ok(Some((label, done))) => {
                        // The lost piece cannot be repeated, so the backup ends as incomplete.
                        let Some(piece) = ask(label.map_or(ViewRequest::Chunks, ViewRequest::Next)).await else {
                            return;
                        };
                        let _ = done.send(piece);
                    }
                    Ok(None) => return drop(ask(ViewRequest::Release).await),
                    Err(_) => drop(ask(ViewRequest::Keep).await),
                }
            }
        });
        let mut next = || facts.try_get_u64().ok();
        let (revision, keys, is_sharded) = (next()?, next()?, next()? != 0);
        // Version 0.3.0 sends no position.
        let [id, index, offset] = [(); 3].map(|()| next().unwrap_or(0));
        Some(Self {
            revision,
            keys,
            is_sharded,
            position: ChangePosition { id, index, offset, checksum: 0 },
            puller,
            holder,
        })
    }
}
