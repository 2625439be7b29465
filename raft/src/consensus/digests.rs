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
use crate::codec::comparison::{Digest, Standing, Testimony};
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
    /// See [`Digests::before_damage`].
    before_damage: Option<(u64, Testimony)>,
}

/// Why a state has no digest.
enum Finding {
    Unreadable,
    /// A chunk has changed without a write. The digest is that of the state without this change, unless a later
    /// comparison has interrupted it.
    Changed {
        chunk: u128,
        digest: Option<Digest>,
    },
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
    pub(crate) fn mark(
        self: &Arc<Self>,
        index: u64,
        machine: &dyn StateMachine,
        standing: Standing,
        hurry: bool,
        health: Arc<Health>,
    ) {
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
                Err(Finding::Changed { chunk, digest }) => {
                    digests.state.lock().before_damage = digest.map(|digest| (index, Testimony { digest, standing }));
                    let reason = format!(
                        "chunk {chunk} of the state changed although nothing was written to it: the memory of this \
                         machine is damaged, or another program wrote into it"
                    );
                    health.report_damage(reason, Suspect::ThisMember).await;
                }
            }
        });
    }

    /// Forgets everything, because a snapshot has replaced the state.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        let DigestsState { round, resets, before_damage, .. } = *state;
        *state = DigestsState { round, resets: resets + 1, before_damage, ..DigestsState::default() };
    }

    /// Returns the last position at which this member has found its memory damaged, and the digest that its state would
    /// have had there. In a dispute between others, that takes the place of a replay.
    pub(crate) fn before_damage(&self) -> Option<(u64, Testimony)> {
        self.state.lock().before_damage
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
        let mut sum = Sum::of_header(&*view);
        let mut changed = None;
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

                // One changed chunk proves the damage, and the report should not wait for more.
                let fresh = |id: u128| changed.is_none() && (hurry || spread(id) % ROUNDS == round % ROUNDS);
                let (digests, bytes) = step(&*job_view, &job_chunks, &job_old, fresh);
                if let Some((view, (last, _))) = Arc::get_mut(&mut job_view).zip(job_chunks[..digests.len()].last()) {
                    view.release(*last);
                }
                Some((digests, (job_old, job_view), bytes))
            });
            let Some((digests, back, bytes)) = job.await.map_err(|_| Finding::Unreadable)? else {
                // The known digests end here, so the next comparison would not find the change again.
                return changed.map_or(Ok(()), |chunk| Err(Finding::Changed { chunk, digest: None }));
            };
            (old, view) = back;
            work += begun.elapsed();
            for ((id, revision), digest) in rest.iter().zip(&digests) {
                let known = old.get(id).filter(|(before, _)| before == revision).map_or(*digest, |(_, known)| *known);
                if known != *digest {
                    changed = Some(*id);
                }
                sum.add(*id, known);
                read.insert(*id, (*revision, known));
            }
            rest = &rest[digests.len()..];
            let is_urgent = hurry || changed.is_some() || relief.as_deref().is_some_and(Relief::is_urgent);
            bytes_since_pause += bytes;
            if !is_urgent && bytes_since_pause >= PAUSE_BYTES {
                bytes_since_pause = 0;
                tokio::time::sleep(PAUSE).await;
            }
        }

        let digest = sum.finish();
        if let Some(chunk) = changed {
            return Err(Finding::Changed { chunk, digest: Some(digest) });
        }
        let mut state = self.state.lock();
        if state.running == Some(index) {
            state.done.push_back((index, digest));
            if state.done.len() > KEPT {
                state.done.pop_front();
            }
            (state.running, state.chunks, state.work) = (None, read, work);
        }
        Ok(())
    }
}

/// Combines a header and the digests of all chunks.
struct Sum(Sha256);

impl Sum {
    fn of_header(view: &dyn View) -> Self {
        Self(Sha256::new_with_prefix(view.header()))
    }

    fn add(&mut self, chunk: u128, digest: u128) {
        self.0.update(chunk.to_be_bytes());
        self.0.update(digest.to_be_bytes());
    }

    fn finish(self) -> Digest {
        let mut digest = Digest::default();
        digest.copy_from_slice(&self.0.finalize()[..16]);
        digest
    }
}

/// Returns the digest that a comparison would get for a state, or `None` once it is no longer wanted. Blocks.
pub fn digest_of_state(view: &dyn View, is_wanted: impl Fn() -> bool) -> Option<[u8; 16]> {
    let chunks: Vec<(u128, u64)> = view.chunks().collect();
    let mut sum = Sum::of_header(view);

    let mut rest = &chunks[..];
    while !rest.is_empty() {
        if !is_wanted() {
            return None;
        }
        let (digests, _bytes) = step(view, rest, &BTreeMap::new(), |_| true);
        rest.iter().zip(&digests).for_each(|((id, _), digest)| sum.add(*id, *digest));
        rest = &rest[digests.len()..];
    }
    Some(sum.finish())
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
