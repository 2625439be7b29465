//! Digests of this member's state at marked positions of the log, by which members are compared.
//!
//! When an entry marks a position, this member takes a view, in microseconds, and digests it in the background, a
//! little at a time. Digests of chunks that did not change since the last one are kept. But each chunk is read again
//! from time to time: if it has changed without a write, the memory is damaged, and this member detects that by itself.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::api::{MemoryLimit, READ_AHEAD_CHUNKS, Relief, StateMachine, View};
use crate::codec::comparison::Digest;
use crate::consensus::health::{Health, Suspect};
use crate::runtime::{self, Instant, spawn};

/// Bytes and chunks that are digested in one step. The kernel lets a running thread keep its core for milliseconds, so
/// a request may have to wait for the end of a step.
const STEP_BYTES: usize = 64 << 10;
const STEP_CHUNKS: usize = 512;
/// The pause after this many bytes limits a digest to about a tenth of one core.
const PAUSE_BYTES: usize = 512 << 10;
const PAUSE: Duration = Duration::from_millis(10);
/// Each chunk is read again at least once in this many digests, even if it did not change.
const ROUNDS: u64 = 16;
/// Number of digests that are kept for members that ask late.
const KEPT: usize = 4;

/// The digests that this member has computed.
#[derive(Default)]
pub(crate) struct Digests {
    state: Mutex<DigestsState>,
}

#[derive(Default)]
struct DigestsState {
    /// The position whose digest is being computed.
    running: Option<u64>,
    done: VecDeque<(u64, Digest)>,
    /// The revision and the digest of each chunk when it was last read.
    chunks: BTreeMap<u128, (u64, u128)>,
    round: u64,
    /// How often the state was replaced.
    resets: u64,
    /// CPU time of the last digest.
    work: Duration,
}

/// Why a state has no digest.
enum Finding {
    Unreadable,
    Changed(String),
}

/// This member's answer when it is asked for the digest at a position.
pub(crate) enum DigestAt {
    Known(Digest),
    /// Ask again later.
    Pending,
    /// This member was not running there, or it has dropped the digest.
    Missing,
}

impl Digests {
    /// Digests the state at a marked position in the background. `hurry`: reads every chunk again, without pauses.
    pub(crate) fn mark(self: &Arc<Self>, index: u64, machine: &dyn StateMachine, hurry: bool, health: Arc<Health>) {
        let view = machine.view();
        let relief = machine.memory_limit().map(MemoryLimit::begin_relief);
        self.state.lock().running = Some(index);
        let resets = self.state.lock().resets;
        let digests = self.clone();
        spawn(async move {
            match digests.compute(index, view, hurry, relief).await {
                Ok(()) => {}
                // The finding concerns a state that is gone.
                Err(_) if digests.state.lock().resets != resets => {}
                Err(Finding::Unreadable) => health.report_unreadable("a comparison could not read the data".into()),
                Err(Finding::Changed(reason)) => health.report_damage(reason, Suspect::ThisMember).await,
            }
        });
    }

    /// Forgets everything, because a snapshot has replaced the state.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        *state = DigestsState { round: state.round, resets: state.resets + 1, ..DigestsState::default() };
    }

    /// Returns the digest at a position, for a member that has applied the log up to `applied`.
    pub(crate) fn at(&self, index: u64, applied: Option<u64>) -> DigestAt {
        let state = self.state.lock();
        match state.done.iter().find(|(at, _)| *at == index) {
            Some((_, digest)) => DigestAt::Known(*digest),
            None if state.running == Some(index) || applied < Some(index) => DigestAt::Pending,
            None => DigestAt::Missing,
        }
    }

    /// Returns the CPU time that the last digest took.
    pub(crate) fn work(&self) -> Duration {
        self.state.lock().work
    }

    /// Returns whether the digest at a position is still wanted: no later one was marked, and the state was not
    /// replaced.
    fn is_running(&self, index: u64) -> bool {
        self.state.lock().running == Some(index)
    }

    async fn compute(
        self: &Arc<Self>,
        index: u64,
        mut view: Arc<dyn View>,
        hurry: bool,
        relief: Option<Box<dyn Relief>>,
    ) -> Result<(), Finding> {
        let (mut old, round) = {
            let mut state = self.state.lock();
            state.round += 1;
            (std::mem::take(&mut state.chunks), state.round)
        };
        let listed = view.clone();
        let chunks = runtime::blocking(move || listed.chunks().collect::<Vec<(u128, u64)>>());
        let chunks = chunks.await.map_err(|_| Finding::Unreadable)?;
        let mut sum = Sha256::new();
        sum.update(view.header());
        let mut read = BTreeMap::new();
        let mut work = Duration::ZERO;
        let mut bytes_since_pause = 0;
        let mut rest = &chunks[..];
        while !rest.is_empty() {
            let this = self.clone();
            let mut job_view = view;
            let job_chunks = rest[..rest.len().min(STEP_CHUNKS)].to_vec();
            let job_old = old;
            let begun = Instant::now();
            let job = runtime::blocking(move || {
                // The step may have waited for its thread. Damage in a state that is gone must not start another
                // repair.
                if !this.is_running(index) {
                    return None;
                }

                let fresh = |id: u128| hurry || spread(id) % ROUNDS == round % ROUNDS;
                let (digests, bytes) = step(&*job_view, &job_chunks, &job_old, fresh);
                if let Some((view, (last, _))) = Arc::get_mut(&mut job_view).zip(job_chunks[..digests.len()].last()) {
                    view.release(*last);
                }
                Some((digests, (job_old, job_view), bytes))
            });
            let Some((digests, back, bytes)) = job.await.map_err(|_| Finding::Unreadable)? else { return Ok(()) };
            (old, view) = back;
            work += begun.elapsed();
            for ((id, revision), digest) in rest.iter().zip(&digests) {
                if let Some((before, known)) = old.get(id)
                    && before == revision
                    && known != digest
                {
                    return Err(Finding::Changed(format!(
                        "chunk {id} of the state changed although nothing was written to it: the memory of this \
                         machine is damaged, or another program wrote into it"
                    )));
                }
                sum.update(id.to_be_bytes());
                sum.update(digest.to_be_bytes());
                read.insert(*id, (*revision, *digest));
            }
            rest = &rest[digests.len()..];
            let is_urgent = hurry || relief.as_deref().is_some_and(Relief::is_urgent);
            bytes_since_pause += bytes;
            if !is_urgent && bytes_since_pause >= PAUSE_BYTES {
                bytes_since_pause = 0;
                tokio::time::sleep(PAUSE).await;
            }
        }
        let mut state = self.state.lock();
        if state.running == Some(index) {
            let mut digest = Digest::default();
            digest.copy_from_slice(&sum.finalize()[..16]);
            state.done.push_back((index, digest));
            if state.done.len() > KEPT {
                state.done.pop_front();
            }
            (state.running, state.chunks, state.work) = (None, read, work);
        }
        Ok(())
    }
}

/// Spreads neighbouring ids over all rounds.
fn spread(id: u128) -> u64 {
    ((id ^ id >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
}

/// Returns the digests of the first chunks and the number of bytes read for them. A known digest is taken over unless
/// the chunk has to be read again (`fresh`).
fn step(
    view: &dyn View,
    chunks: &[(u128, u64)],
    known: &BTreeMap<u128, (u64, u128)>,
    fresh: impl Fn(u128) -> bool,
) -> (Vec<u128>, usize) {
    let mut digests = Vec::new();
    let mut bytes = 0;
    let mut buffer = Vec::new();
    let kept = |(id, revision): &(u128, u64)| known.get(id).filter(|(at, _)| at == revision && !fresh(*id)).copied();
    for window in chunks.chunks(if view.is_paged() { READ_AHEAD_CHUNKS } else { 1 }) {
        if bytes >= STEP_BYTES {
            break;
        }
        if view.is_paged() {
            let unknown = window.iter().filter(|chunk| kept(chunk).is_none());
            view.read_ahead(&unknown.map(|(id, _)| *id).collect::<Vec<_>>());
        }
        for chunk in window {
            buffer.clear();
            digests.push(kept(chunk).map_or_else(|| view.digest(chunk.0, &mut buffer), |(_, digest)| digest));
            bytes += buffer.len();
        }
    }
    (digests, bytes)
}
