//! The public interface of a group: [`Group`] proposes units, confirms reads and reports the status. This module also
//! handles membership and leadership changes.
//!
//! `state` holds what each member knows of a group, and `replica` what only one with its data has. `watch` follows
//! openraft's metrics and runs the periodic `maintenance`;
//! `membership`, `hand_over` and `step_down` change who belongs and who leads, and `holders` keeps those changes from
//! losing data; `comparison` finds members whose data differs, and `repair` mends them; a `witness` has only the log;
//! `clocks` keeps group time.
//! Members ask each other through `messages` and `service`.
//!
//! A node has one *main* group, and may have many `dependents`. These `sleep` while they are idle, and rely on
//! `siblings`.

mod calls;
pub(crate) mod clocks;
mod compaction;
pub(crate) mod comparison;
mod cut_off;
pub(crate) mod delays;
mod dependents;
mod exchange;
mod failover;
mod hand_over;
pub(crate) mod holders;
mod keeping;
mod maintenance;
mod majority;
pub(crate) mod membership;
pub(crate) mod messages;
mod pause;
mod preview;
mod repair;
pub(crate) mod replica;
mod room;
pub(crate) mod service;
pub(crate) mod siblings;
mod sleep;
pub(crate) mod start;
pub(crate) mod state;
pub(crate) mod status;
mod step_down;
mod watch;
mod witness;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use uuid::Uuid;

use self::replica::{Handle, Replica};
use crate::api::{ServiceId, View};
use crate::chain::Chain;
use crate::consensus::Consensus;
use crate::consensus::barrier::Barrier;
use crate::error::{ChangeError, ProposeError, ReadError};
use crate::events::{Event, Events};
use crate::runtime::Instant;
use crate::signal::Signal;
use crate::types::{GroupId, LeaderId, Member, MemberId, Metrics, owned};

/// How long a caller waits for a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// A consistent, committed state of a group, and its position in the log.
pub struct Capture {
    /// The index of the last entry in it.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The leader of that term.
    pub leader: MemberId,
    /// The state.
    pub view: Arc<dyn View>,
}

/// A handle on one Raft group; cheap to clone. While this member has no replica, it acts like a follower without any
/// state.
#[derive(Clone)]
pub struct Group {
    pub(crate) handle: Arc<Handle>,
}

impl Group {
    fn own_replica(&self) -> Result<Arc<Replica>, ChangeError> {
        let holders = || self.placement().replicas.keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let elsewhere = || format!("this member has no open replica of the data; use one of the members {}", holders());
        self.handle.replica().ok_or_else(|| ChangeError::Refused(elsewhere()))
    }

    fn leading_replica(&self) -> Result<Arc<Replica>, ChangeError> {
        let replica = self.handle.replica().ok_or_else(|| ChangeError::NotLeader { leader: self.leader() })?;
        replica.leading().map(|_| replica.clone())
    }

    /// The replica, unless it is damaged. To clients, a member with a damaged replica is like one without any.
    fn intact_replica(&self) -> Option<Arc<Replica>> {
        self.handle.replica().filter(|replica| !replica.consensus.is_damaged())
    }

    fn other_leader(&self) -> Option<(MemberId, Member)> {
        self.leader().filter(|(id, _)| *id != self.member_id())
    }

    /// Returns the group's id.
    pub fn id(&self) -> GroupId {
        self.handle.id
    }

    /// Names a service of this group.
    pub fn service(&self, number: u8) -> ServiceId {
        ServiceId { number, group: self.id() }
    }

    /// Returns this member's id.
    pub fn member_id(&self) -> MemberId {
        self.handle.me.member
    }

    /// Returns this member's incarnation.
    pub fn incarnation(&self) -> Uuid {
        self.handle.me.incarnation
    }

    /// Returns the UUID of the group.
    pub fn cluster(&self) -> Uuid {
        self.handle.me.cluster
    }

    /// Proposes one unit and waits for its reply. This tries once. After `NotLeader` the caller may try again, because
    /// nothing was appended.
    pub async fn propose(&self, unit: Bytes) -> Result<Bytes, ProposeError> {
        self.propose_chain(unit.into()).await
    }

    /// Like [`Group::propose`], for a unit in pieces.
    pub fn propose_chain(&self, unit: Chain) -> impl Future<Output = Result<Bytes, ProposeError>> {
        self.hand_in(unit, Replica::has_room_for)
    }

    /// Like [`Group::propose`], for small units that even reads depend on. A full disk accepts them as long as the log
    /// has a reserve.
    pub async fn propose_upkeep(&self, unit: Bytes) -> Result<Bytes, ProposeError> {
        self.hand_in(unit.into(), |replica, _| replica.consensus.log.has_reserve()).await
    }

    async fn hand_in(&self, unit: Chain, fits: fn(&Replica, usize) -> bool) -> Result<Bytes, ProposeError> {
        if let Some(replica) = self.intact_replica() {
            if !fits(&replica, unit.size()) && replica.consensus.raft.is_leader() {
                return Err(ProposeError::NoRoom);
            }
            replica.wake();
            match replica.consensus.proposer.propose(unit).await {
                Err(ProposeError::NotLeader { leader: None }) => {}
                // The replica was deleted, but the group goes on.
                Err(ProposeError::Stopped) if self.is_dependent() && replica.is_stopping() && !self.is_removed() => {}
                outcome => return outcome,
            }
        }
        Err(ProposeError::NotLeader { leader: self.other_leader() })
    }

    /// Like [`Group::propose`], but tries again until `timeout` has passed, as long as nothing was appended and no
    /// other member is known to lead. `NotLeader { leader: Some(..) }` is returned at once: the caller decides whether
    /// to go there.
    pub async fn propose_with_retries(&self, unit: Bytes, timeout: Duration) -> Result<Bytes, ProposeError> {
        let deadline = Instant::now() + timeout;
        loop {
            let changed = self.leadership().next();
            match self.propose(unit.clone()).await {
                Err(ProposeError::NotLeader { leader: None }) if Instant::now() < deadline => {
                    // A transfer that fails changes no leader.
                    let left = (deadline - Instant::now()).min(self.handle.timings.heartbeat);
                    let _ = tokio::time::timeout(left, changed).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Returns an index that includes every write that a read on this member may have seen. It does not check the
    /// leadership.
    pub fn visible_index(&self) -> Option<u64> {
        self.handle.with(|replica| replica.consensus.machine.visible_index())
    }

    /// Waits until this member has applied an entry.
    pub async fn until_applied(&self, index: u64) {
        let Some(replica) = self.handle.replica() else { return std::future::pending().await };
        let index = index.max(replica.consensus.requests.fork.first_valid_index());
        replica.consensus.machine.until_applied(index).await;
    }

    /// Records that another member has sent a request of its clients, so that it gets the next entries without delay.
    pub fn note_clients_of(&self, member: MemberId) {
        self.handle.with(|replica| replica.consensus.followers.serves_clients(member));
    }

    /// Returns whether a read that has just run on this member was current. Call it AFTER the read and before its reply
    /// leaves. It costs a few atomic loads. If it returns `false`, run the read again after [`Group::read_index`].
    pub fn lease_ready(&self) -> bool {
        self.handle.with(|replica| replica.consensus.lease.covers_read() && !replica.consensus.is_damaged())
            == Some(true)
    }

    /// Like [`Group::confirm_leadership`], but also returns as soon as this member holds the lease.
    pub async fn lease_or_confirmation(&self) -> Result<(), ReadError> {
        let Some(replica) = self.handle.replica() else { return self.confirm_leadership().await };
        let lease = &replica.consensus.lease;
        tokio::select! {
            biased;
            () = lease.extended.until(|| lease.covers_read() && !replica.consensus.is_damaged()) => Ok(()),
            confirmed = self.confirm_leadership() => confirmed,
        }
    }

    /// Ends the connection to a member, as a reset by the network would.
    #[cfg(madsim)]
    pub fn reset_connection(&self, id: MemberId) {
        self.handle.transport.reset(id);
    }

    /// Waits until a majority has confirmed that this member leads, and until this member has applied everything that
    /// was committed before the call. Reads that run afterwards are linearizable.
    pub async fn read_index(&self) -> Result<(), ReadError> {
        self.pass(|consensus| &consensus.barrier).await
    }

    /// Like [`Group::read_index`], but does not wait for this leader's entries that no client can have seen yet, such
    /// as one that takes long to apply.
    pub async fn confirm_leadership(&self) -> Result<(), ReadError> {
        #[cfg(madsim)]
        if mutants::on(Mutant::QuorumTrustsLease) && self.lease_ready() {
            return Ok(());
        }
        self.pass(|consensus| &consensus.confirmation).await
    }

    /// Waits for the next round of one of the replica's barriers.
    async fn pass(&self, barrier_of: fn(&Consensus) -> &Barrier) -> Result<(), ReadError> {
        if let Some(replica) = self.intact_replica() {
            replica.wake();
            match barrier_of(&replica.consensus).wait().await {
                Ok(()) if replica.consensus.is_damaged() => {}
                Err(ReadError::NotLeader { leader: None }) => {}
                Err(ReadError::Stopped) if self.is_dependent() && replica.is_stopping() && !self.is_removed() => {}
                outcome => return outcome,
            }
        }
        Err(ReadError::NotLeader { leader: self.other_leader() })
    }

    /// Waits until this member may serve reads of its own state, which promise less than [`Group::read_index`]. After a
    /// start that takes until it has applied everything that it may have shown before, for as long as it takes to find
    /// a leader twice. Later it returns at once. Returns false if this member has not joined the group yet and has no
    /// state.
    pub async fn caught_up(&self) -> bool {
        let Some(replica) = self.handle.replica() else { return false };
        replica.consensus.caught_up().await
    }

    /// Returns whether this member knows that it was removed from the group. That is final, because ids are never used
    /// again.
    pub fn is_removed(&self) -> bool {
        self.handle.removed.load(SeqCst)
    }

    /// Returns whether this member believes that it leads. A hint. A member with a damaged state never does, because it
    /// serves nothing.
    pub fn is_leader(&self) -> bool {
        self.handle.with(|replica| replica.consensus.raft.is_leader() && !replica.consensus.is_damaged()) == Some(true)
    }

    /// Returns the latest term that this member knows.
    pub fn term(&self) -> u64 {
        self.handle
            .with(|replica| replica.leader.lock().term)
            .unwrap_or(0)
            .max(self.handle.leader_hint.term.load(SeqCst))
    }

    /// Returns the term in which this member leads, as far as it knows. If the term is equal before and after an
    /// operation, no other member led in between.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.handle.with(|replica| replica.consensus.raft.metrics())?;
        let now = metrics.borrow_watched();
        now.state.is_leader().then_some(now.current_term)
    }

    /// Returns a number that identifies the running process of another member. `None` while this member is not
    /// connected to it. A member that restarts gets another number.
    pub fn connected_run(&self, id: MemberId) -> Option<u128> {
        self.handle.transport.connected_run(id)
    }

    /// Signals that a connection to another member has begun.
    pub fn connected(&self) -> &Signal {
        self.handle.transport.connected()
    }

    /// Looks for a member also at this peer address, while the membership has an outdated one.
    pub fn suggest_address(&self, id: MemberId, address: &str) {
        self.handle.transport.suggest_address(id, address);
    }

    /// Returns a number that changes whenever a connection to another member begins or ends.
    pub fn connection_changes(&self) -> u64 {
        self.handle.transport.connection_changes()
    }

    /// Returns the leader, as far as this member knows.
    pub fn leader(&self) -> Option<(MemberId, Member)> {
        self.handle.leader()
    }

    /// Returns the leader's id. Unlike [`Group::leader`], it copies no addresses.
    pub fn leader_id(&self) -> Option<MemberId> {
        self.handle.leader_id()
    }

    /// Waits until a leader is known, at most for `timeout`.
    pub async fn wait_leader(&self, timeout: Duration) -> Option<(MemberId, Member)> {
        tokio::time::timeout(timeout, self.leadership().find(|| self.leader())).await.ok()
    }

    /// Sets whether a member should lead only if no other one can. If it is this member, it starts elections late. If
    /// it is another, [`Group::transfer`] chooses it last.
    pub fn set_stands_back(&self, id: MemberId, stands_back: bool) {
        self.handle.stand_back.set(id, stands_back);
    }

    /// Counts the starts and the ends of this member's transfers of leadership. So it is odd during one.
    pub fn transfers(&self) -> u64 {
        self.handle.transfers.load(SeqCst)
    }

    /// Signals that [`Group::leader`], [`Group::transfers`], [`Group::cut_off`], [`Group::is_removed`], the placement
    /// or this member's replica may have changed. A dependent group also signals changes of its members and their
    /// health, and new connections to them.
    pub fn leadership(&self) -> &Signal {
        &self.handle.leader_changed
    }

    /// Returns why no request that needs a leader can succeed on this member: it reaches neither a majority nor a
    /// leader. This lasts until it reaches one of them.
    pub fn cut_off(&self) -> Option<String> {
        self.handle.cut_off()
    }

    /// Waits until an answer of this leader can no longer be expected, and returns the reason.
    pub async fn lost(&self, leader: MemberId) -> String {
        let reason = || {
            if self.leader_id().is_some_and(|id| id != leader) {
                return Some(format!("another member leads now, and member {leader} did not respond"));
            }
            Some(format!("member {leader} did not respond, and no majority can be reached: {}", self.cut_off()?))
        };
        self.leadership().find(reason).await
    }

    /// Returns the members in order of their ids, and whether each votes. For a dependent group these are all members
    /// of the cluster, because each serves its clients.
    pub fn members(&self) -> Vec<(MemberId, Member, bool)> {
        let handle = &self.handle;
        let own = self.handle.with(|replica| replica.consensus.metrics().membership_config);
        let voters: Vec<_> = match &own {
            Some(membership) => membership.voter_ids().collect(),
            None => handle.placement.lock().voters().into_iter().collect(),
        };
        let members: BTreeMap<MemberId, Member> = match own.filter(|_| !self.is_dependent()) {
            Some(membership) => membership.nodes().map(owned).collect(),
            None => {
                let ids = handle.transport.directory().other_ids().into_iter().chain([self.member_id()]);
                ids.map(|id| (id, handle.member(id))).collect()
            }
        };
        members.into_iter().map(|(id, member)| (id, member, voters.contains(&id))).collect()
    }

    /// Returns the one of [`Group::members`] that has this incarnation.
    pub fn member_with(&self, incarnation: u128) -> Option<MemberId> {
        let is_it = |member: &Member| member.incarnation.as_u128() == incarnation;
        let Some(replica) = self.handle.replica().filter(|_| !self.is_dependent()) else {
            return self.handle.transport.directory().find(is_it);
        };

        let membership = replica.consensus.raft.metrics().borrow_watched().membership_config.clone();
        membership.nodes().find(|(_, member)| is_it(member)).map(|(id, _)| *id)
    }

    /// Returns the time that this member's replica has spent on applying entries since it opened. Only one thread at a
    /// time does that.
    pub fn apply_time(&self) -> Option<Duration> {
        let replica = self.handle.replica()?;
        Some(Duration::from_micros(replica.consensus.counters.apply_us.sum()))
    }

    /// Returns whether this member lacks CPU time, so that its entries wait to grow.
    pub fn is_under_pressure(&self) -> bool {
        self.handle.siblings.cpu_shortage.level() > 0
    }

    /// Returns whether the process of a member responds. Only members with dependent groups know that.
    pub fn is_alive(&self, id: MemberId) -> bool {
        id == self.member_id() || self.handle.siblings.is_alive(id)
    }

    /// Returns the [`Group::voters`] without those that an unfinished change adds or removes. Until it ends, a new
    /// voter cannot stand in for an old one.
    pub fn settled_voters(&self) -> Vec<MemberId> {
        let mut voters = self.voters();
        if let Some(metrics) = self.handle.with(|replica| replica.consensus.metrics()) {
            for stored in [&metrics.membership_config, &metrics.committed_membership_config] {
                voters.retain(|id| stored.membership().get_joint_config().iter().all(|config| config.contains(id)));
            }
        }
        voters
    }

    /// Returns the ids of those [`Group::members`] that vote.
    pub fn voters(&self) -> Vec<MemberId> {
        self.members().into_iter().filter(|(.., votes)| *votes).map(|(id, ..)| id).collect()
    }

    /// Returns the index of the last entry that this member has applied.
    pub fn applied_index(&self) -> Option<u64> {
        self.handle.with(|replica| replica.consensus.machine.applied_index())?
    }

    /// Returns whether this member leads, and a majority has synced all that it has committed. That is unknown once any
    /// member has acknowledged an entry before syncing it (`appendfsync`), until the next election.
    pub fn commits_synced(&self) -> bool {
        let Some(replica) = self.intact_replica() else { return false };
        let consensus = &replica.consensus;
        let vote = consensus.raft.metrics().borrow_watched().vote;
        consensus.raft.is_leader()
            && consensus.requests.unsynced.is_empty()
            && !consensus.followers.any_syncs_later(&vote)
    }

    /// Waits until `wanted` other voters with data have on their disks everything that this member had applied at the
    /// time of the call, at most for `timeout` (`None`: without a limit). Returns how many have, as WAIT does.
    pub async fn wait_synced(&self, wanted: usize, timeout: Option<Duration>) -> usize {
        let target = self.applied_index();
        let me = self.member_id();
        let deadline = timeout.map(|p| Instant::now() + p);
        let Some(mut metrics) = self.handle.with(|replica| replica.consensus.raft.metrics()) else { return 0 };
        loop {
            let (synced, leads) = {
                let now = metrics.borrow_watched();
                let matched = now.replication.as_ref();
                let holds = |id: &MemberId| {
                    matched.and_then(|m| m.get(id).cloned().flatten()).map(|log_id| log_id.index()) >= target
                };
                let is_copy = |id: &MemberId| now.membership_config.get_node(id).is_some_and(|it| !it.is_witness);
                let copies = now.membership_config.voter_ids().filter(is_copy);
                (copies.filter(|id| *id != me && holds(id)).count(), matched.is_some())
            };
            let late = deadline.is_some_and(|at| Instant::now() >= at);
            if synced >= wanted || late || !leads {
                return if leads { synced } else { 0 };
            }
            let left = deadline.map_or(Duration::from_secs(3600), |at| at - Instant::now());
            if let Ok(Err(_stopped)) = tokio::time::timeout(left, metrics.changed()).await {
                return synced;
            }
        }
    }

    /// Takes a checkpoint now and waits until it is durable. Returns the last index in it.
    pub async fn checkpoint(&self) -> Result<u64, ChangeError> {
        self.own_replica()?.consensus.checkpoint(CHECKPOINT_TIMEOUT).await
    }

    /// Starts a checkpoint that is written at its normal pace, unless one is running.
    pub async fn checkpoint_soon(&self) {
        let Some(replica) = self.handle.replica().filter(|_| self.applied_index().is_some()) else { return };
        let consensus = &replica.consensus;
        // openraft ignores the request until it has learned that the previous checkpoint has ended. That is later than
        // the moment at which it is durable, and if its cleanup fails, openraft never learns its position.
        let durable = consensus.machine.checkpoints().durable.index();
        let has_ended = |metrics: &Metrics| {
            metrics.snapshot.map(|id| id.index()) >= durable || consensus.counters.checkpoint_error.lock().is_some()
        };
        consensus.wait_for(Instant::now() + CHECKPOINT_TIMEOUT, has_ended).await;
        let _ = consensus.raft.trigger().snapshot().await;
    }

    /// Returns a view of this member's state once it has applied `after` (`None`: at once). Waits at most for
    /// `timeout`. Drop the view soon: as long as it exists, it keeps in memory what later entries replace.
    pub async fn capture(&self, after: Option<u64>, timeout: Duration) -> Result<Capture, ChangeError> {
        let replica = self.own_replica()?;
        if replica.consensus.wait_for(Instant::now() + timeout, |_| self.applied_index() >= after).await.is_none() {
            return Err(ChangeError::Refused(format!(
                "this member has applied {} of {} entries and did not get further in time",
                self.applied_index().unwrap_or(0),
                after.unwrap_or(0)
            )));
        }
        // The snapshot comes out of the same queue as the entries, so view and position belong together.
        let snapshot = replica.consensus.raft.get_snapshot().await.map_err(|_| ChangeError::Stopped)?;
        replica.consensus.check_intact()?;
        if replica.consensus.machine.integrity().is_disputed() {
            return Err(ChangeError::Refused(format!(
                "the replicas of shard {} have different data, and it is not decided which is right; nothing was done. \
                 See 'quorate status'",
                self.id()
            )));
        }
        let found = snapshot.and_then(|s| Some((s.meta.last_log_id?, s.snapshot.view?)));
        let (at, view) = found.ok_or_else(|| ChangeError::Refused("this member has no state yet".into()))?;
        let LeaderId { term, node_id: leader } = *at.committed_leader_id();
        Ok(Capture { index: at.index(), term, leader, view })
    }

    /// Returns the events from now on. A removal or a refusal that happened while this member started comes first.
    pub fn events(&self) -> Events {
        let events = self.handle.events.subscribe();
        let removed = self.is_removed().then_some(Event::Removed);
        Events { events, first: removed.or_else(|| self.handle.refused.lock().clone()) }
    }

    /// Waits until the group has failed on this member, and returns the reason. The process should stop then.
    pub async fn failed(&self) -> String {
        loop {
            let changed = self.leadership().next();
            let Some(replica) = self.handle.replica() else {
                changed.await;
                continue;
            };
            tokio::select! {
                biased;
                reason = replica.consensus.health.failed() => return reason,
                () = changed => {}
            }
        }
    }
}

#[cfg(madsim)]
impl Group {
    /// Asks for votes now, as if the election timeout had passed.
    pub async fn ask_for_votes(&self) {
        let Some(replica) = self.handle.replica() else { return };
        let _ = replica.consensus.raft.trigger().elect(true).await;
    }

    /// Asks for votes as if the leader had just named this member as its successor.
    pub async fn ask_for_votes_as_successor(&self) {
        let Some(replica) = self.handle.replica() else { return };
        let consensus = &replica.consensus;
        let named = openraft::raft::TransferLeaderRequest::new(consensus.metrics().vote, self.member_id(), None);
        let _ = consensus.raft.handle_transfer_leader(named).await;
    }

    /// For the simulator: starts an election without a pre-vote, as a candidate does after its canvass.
    #[cfg(madsim)]
    pub async fn stand_for_election(&self) {
        let Some(replica) = self.handle.replica() else { return };
        let _ = replica.consensus.raft.trigger().elect(false).await;
    }
}
