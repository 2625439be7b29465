//! The state of a tenant that another member holds for a backup, and encodes piece by piece.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quorate_raft::{BoxFuture, MemberId, Pieces, Service, blocking};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::source::{Label, Puller, Source};
use crate::engine::keys_by_database;
use crate::executor::Executor;

/// The number of this service between peers.
const SERVICE: u8 = 8;
/// How long a member may take to apply what a leader has.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// A state is dropped after this time without a request.
const HELD_FOR: Duration = Duration::from_secs(30);
/// The interval of requests that only keep it.
const KEEP_EVERY: Duration = Duration::from_secs(5);

/// JSON. An answer begins with 1, unless the request has failed.
#[derive(Serialize, Deserialize)]
enum Request {
    /// Takes a view that includes this entry. The answer has its revision and its number of keys.
    Hold(u64),
    /// Asks for the next piece of the backup; there is none at its end.
    Next(Label),
    Keep,
    Release,
}

type Asked = (Request, oneshot::Sender<Bytes>);
/// The held states, by the member that has asked and its token.
type Held = BTreeMap<(MemberId, u64), mpsc::Sender<Asked>>;

struct Holder {
    executor: Weak<Executor>,
    held: Arc<Mutex<Held>>,
}

/// Starts to hold states for other members.
pub(crate) fn serve_states(executor: &Arc<Executor>) {
    let holder = Holder { executor: Arc::downgrade(executor), held: Arc::default() };
    executor.node().serve(executor.group().service(SERVICE), Arc::new(holder));
}

impl Service for Holder {
    fn call(&self, from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let (executor, held) = (self.executor.upgrade(), self.held.clone());
        let answer = async move {
            let (token, request) = serde_json::from_slice(&body).ok()?;
            let Request::Hold(index) = request else {
                let ((done, answer), holder) = (oneshot::channel(), held.lock().get(&(from, token))?.clone());
                holder.send((request, done)).await.ok()?;
                return answer.await.ok();
            };
            let state = executor?.group().capture(Some(index), APPLY_TIMEOUT).await.ok()?;
            let facts = [state.view.revision(), keys_by_database(&*state.view).iter().sum()];
            let (requests, asked) = mpsc::channel(1);
            held.lock().insert((from, token), requests);
            tokio::spawn(async move {
                hold(state, asked).await;
                held.lock().remove(&(from, token));
            });
            Some(facts.map(u64::to_be_bytes).concat().into())
        };
        Box::pin(async { answer.await.map_or_else(|| vec![vec![0].into()], |bytes| vec![vec![1].into(), bytes]) })
    }
}

async fn hold(state: quorate_raft::Capture, mut asked: mpsc::Receiver<Asked>) -> Option<()> {
    let (mut state, mut source) = (Some(state), None);
    loop {
        let (request, done) = timeout(HELD_FOR, asked.recv()).await.ok()??;
        let mut piece = None;
        match request {
            Request::Next(label) => {
                let (state, begun) = (state.take(), source.take());
                let encode = move || {
                    let mut source = begun.or_else(|| Some(Source::labelled(label, state?)))?;
                    Some((source.next(), Some(source)))
                };
                (piece, source) = blocking(encode).await.ok()??;
            }
            Request::Keep => {}
            Request::Hold(_) | Request::Release => return None,
        }
        let _ = done.send(piece.unwrap_or_default());
    }
}

/// A state that another member holds until this is dropped.
pub struct HeldState {
    /// Its revision.
    pub revision: u64,
    /// Its number of keys.
    pub keys: u64,
    pub(super) puller: Puller,
}

impl HeldState {
    /// Asks the leader to hold its state, once it has applied an entry. `token` is a random number.
    pub(super) async fn take(executor: Arc<Executor>, index: u64, token: u64) -> Option<Self> {
        let (holder, _) = executor.group().leader()?;
        let ask = async move |request: Request| {
            let (body, service) = (serde_json::to_vec(&(token, request)).ok()?, executor.group().service(SERVICE));
            let mut answer = executor.node().call(holder, service, body.into(), HELD_FOR).await.ok()?;
            (answer.try_get_u8().ok()? == 1).then_some(answer)
        };
        let mut facts = timeout(2 * APPLY_TIMEOUT, ask(Request::Hold(index))).await.ok()??;
        let (puller, mut pulls) = mpsc::channel::<(Label, oneshot::Sender<Bytes>)>(1);
        tokio::spawn(async move {
            loop {
                match timeout(KEEP_EVERY, pulls.recv()).await {
                    Ok(Some((label, done))) => {
                        // The lost piece cannot be repeated, so the backup ends as incomplete.
                        let Some(piece) = ask(Request::Next(label)).await else { return };
                        let _ = done.send(piece);
                    }
                    Ok(None) => return drop(ask(Request::Release).await),
                    Err(_) => drop(ask(Request::Keep).await),
                }
            }
        });
        Some(Self { revision: facts.try_get_u64().ok()?, keys: facts.try_get_u64().ok()?, puller })
    }
}
