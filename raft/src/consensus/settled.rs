//! Finds out which entries a witness may lack. `docs/internals/witness.md` has the argument.
//!
//! A *copy* is a replica that is no witness. An entry is *settled* once it is committed, and a majority of the voters
//! has synced it in copies with intact states.
//!
//! Invariant: a witness lacks only settled entries. It can come to lack one in two ways, and both ask this module: by a
//! purge (`group/witness.rs`), and by a snapshot without data (`send_snapshot.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::wal::GroupLog;

use crate::backoff::Backoff;
use crate::codec::witness::SyncRequest;
use crate::consensus::checkpoint::Applied;
use crate::consensus::log_store::sync;
use crate::consensus::state_machine::StateMachineAdapter;
use crate::placement::{ReplicaId, number_of};
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::transport::Transport;
use crate::types::{Listing, LogId, MemberId, Membership, witnesses_in};

/// How long a replica may take to sync its log.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a position waits for copies that respond, but lack entries.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pauses between two questions to those copies. They usually lack only the last commit.
const SETTLE_PAUSES: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// Returns how many of the `copies` among these `voters` must have the data: a majority of the voters, or all copies
/// if they are fewer. That happens while a witness moves, and after a lost copy was removed.
pub(crate) fn needed_copies(voters: usize, copies: usize) -> usize {
    (voters / 2 + 1).min(copies).max(1)
}

/// Copies of which a number must have synced an entry.
struct Quorum {
    copies: BTreeSet<MemberId>,
    needed: usize,
}

impl Quorum {
    /// Returns one for each configuration of a membership.
    fn all_of(membership: &Membership) -> Vec<Self> {
        let witnesses = witnesses_in(membership);
        let of_voters = |voters: &BTreeSet<MemberId>| {
            let copies = voters - &witnesses;
            if copies.len() >= 2 {
                return Self { needed: needed_copies(voters.len(), copies.len()), copies };
            }

            // A learner may become the second copy at any moment, before the witness learns of it.
            let copies = &membership.nodes().map(|(id, _)| *id).collect::<BTreeSet<_>>() - &witnesses;
            Self { needed: copies.len().max(1), copies }
        };
        membership.get_joint_config().iter().map(of_voters).collect()
    }

    /// Returns the last entry that enough of its copies have synced.
    fn settled(&self, synced: &BTreeMap<MemberId, Option<u64>>) -> Option<u64> {
        let mut indexes: Vec<u64> = self.copies.iter().filter_map(|id| synced[id]).collect();
        indexes.sort_unstable();
        #[cfg(madsim)]
        if mutants::on(Mutant::WitnessPurgesEarly) {
            return indexes.pop();
        }
        indexes.into_iter().rev().nth(self.needed - 1)
    }
}

/// The answers of the copies.
pub(crate) struct Settled {
    /// The last settled entry. `None` if too few copies have answered with an intact state.
    pub(crate) index: Option<u64>,
    /// The copies that keep later entries from being settled.
    pub(crate) awaited: Vec<MemberId>,
}

/// Asks the replicas of a group what they have synced.
#[derive(Clone)]
pub(crate) struct SyncInquiry {
    pub(super) me: MemberId,
    pub(super) is_dependent: bool,
    pub(super) transport: Transport,
    pub(super) log: GroupLog,
    pub(super) machine: StateMachineAdapter,
    /// The last position that was found to be settled. It stays settled when a copy fails.
    pub(super) known: Arc<Mutex<Applied>>,
}

impl SyncInquiry {
    /// Returns a settled position with the membership of `position`: that one, if it is settled now or soon, and
    /// otherwise the last one that an earlier call has found.
    pub(crate) async fn settled_position(&self, position: Applied) -> Option<Applied> {
        let is_known = self.known.lock().index() >= position.index();
        let membership = *position.membership.log_id();
        if is_known || self.await_settled(&position).await {
            let mut known = self.known.lock();
            if position.index() > known.index() {
                *known = position;
            }
        }

        let known = self.known.lock();
        (known.last.is_some() && *known.membership.log_id() == membership).then(|| known.clone())
    }

    async fn await_settled(&self, position: &Applied) -> bool {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut pauses = SETTLE_PAUSES;
        loop {
            match self.settled(&[position.membership.membership()]).await.index {
                settled @ Some(_) if settled >= position.index() => return true,
                Some(_) if Instant::now() < deadline => pauses.pause().await,
                _ => return false,
            }
        }
    }

    /// Finds the last entry that is settled in all these memberships.
    pub(crate) async fn settled(&self, memberships: &[&Membership]) -> Settled {
        let mut index = (!memberships.is_empty()).then_some(u64::MAX);
        let mut awaited = BTreeSet::new();

        // The same member may have different replicas in two memberships, so each gets its own questions.
        for membership in memberships {
            let quorums = Quorum::all_of(membership);
            let is_asked = |id: &MemberId| quorums.iter().any(|quorum| quorum.copies.contains(id));
            let asked = membership.nodes().filter(|(id, _)| is_asked(id));
            let questions: Vec<_> =
                asked.map(|(id, listed)| async move { (*id, self.synced_by(*id, listed).await) }).collect();
            let synced: BTreeMap<MemberId, Option<u64>> = join_all(questions).await.into_iter().collect();

            let here = quorums.iter().map(|quorum| quorum.settled(&synced)).min().flatten();
            awaited.extend(synced.iter().filter(|(_, theirs)| **theirs <= here).map(|(id, _)| *id));
            index = index.min(here);
        }
        Settled { index, awaited: awaited.into_iter().collect() }
    }

    /// Has a replica sync its log, and returns the last entry that it had applied before. `None` if it does not
    /// respond, or is a copy without an intact state, or one that may have forked.
    pub(crate) async fn synced_by(&self, id: MemberId, listed: &Listing) -> Option<u64> {
        let number = if self.is_dependent { number_of(listed) } else { 0 };
        let request = SyncRequest { number, is_witness: listed.is_witness };
        let theirs = if id == self.me {
            tokio::time::timeout(ANSWER_TIMEOUT, self.answer(request)).await.ok()??
        } else {
            let body = request.encode(ReplicaId::of_key(self.log.id()).group);
            SyncRequest::read_answer(self.transport.call(id, GROUPS, body, ANSWER_TIMEOUT).await.ok()?)?
        };

        // A power failure may have taken the last entries of an earlier leader from the majority (`fork.rs`). A copy
        // that has applied them lacks the entries that have these indexes now.
        let is_of_earlier_leader =
            self.machine.last_applied().is_some_and(|own| theirs.committed_leader_id() < own.committed_leader_id());
        (listed.is_witness || !is_of_earlier_leader).then(|| theirs.index())
    }

    /// Answers the question of [`SyncInquiry::synced_by`] for this replica.
    pub(crate) async fn answer(&self, request: SyncRequest) -> Option<LogId> {
        let integrity = self.machine.integrity();
        let own = SyncRequest { number: ReplicaId::of_key(self.log.id()).number, is_witness: integrity.is_witness() };
        if request != own {
            return None;
        }

        // An entry has entered the log's queue before it is applied, so the sync covers it, whatever the policy.
        let applied = self.machine.last_applied()?;
        sync(&self.log).await.ok()?;

        (own.is_witness || !integrity.needs_repair()).then_some(applied)
    }
}
