//! Follows openraft's metrics: keeps the lease, reports leaders and members, and runs the maintenance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{ReadPolicy, ServerState};
use parking_lot::Mutex;

use super::maintenance::Maintenance;
use super::replica::{LeaderInfo, Replica};
use super::sleep::Sleep;
use super::step_down::QuorumWatch;
use crate::consensus::lease::LeaseFacts;
use crate::error::plain;
use crate::events::Event;
use crate::runtime::branch::rare;
use crate::runtime::{Instant, spawn};
use crate::signal::Signal;
use crate::types::{LogId, Member, MemberId, Metrics, TypeConfig, Vote, owned, witnesses_in};

/// Minimum time between two looks at openraft's metrics, which change with every batch.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The looks in an election timeout at a busy group whose leader and members have not changed lately. Each wakes the
/// thread.
const STEADY_LOOKS: u32 = 16;
/// The looks in an election timeout at a busy dependent group that this member leads. A member may lead hundreds of
/// such groups. Their leaders watch no other member's silence, and these few looks keep their leases fresh.
const DEPENDENT_LEADER_LOOKS: u32 = 4;
/// Maximum time between two looks.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time between two looks at a busy follower of a dependent group. Only maintenance needs them, so this matches its
/// `ROUND_EVERY`. The metrics change with every entry, so a look at each change would cost CPU time.
const FOLLOWER_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time between two looks at a dependent group that needs no lease.
const ASLEEP_POLL_INTERVAL: Duration = Duration::from_secs(1);

struct Watch {
    replica: Arc<Replica>,
    leader: LeaderInfo,
    quorum: QuorumWatch,
    sleep: Sleep,
    maintenance: Maintenance,
    state: ServerState,
    /// The state machine's version when the members were last published.
    version: u64,
    /// The entries that had those members: the effective one, and the committed one.
    memberships: [Option<LogId>; 2],
    members: BTreeMap<MemberId, Member>,
    voters: BTreeSet<MemberId>,
    was_member: bool,
    /// Whether the disk is full, whether it hangs, and whether a snapshot is arriving.
    troubles: [bool; 3],
}

/// The metrics whose change needs a look at once. The rest of [`RaftServerMetrics`] changes with each message of the
/// leader.
#[derive(PartialEq)]
struct Roles(Vote, ServerState, Option<MemberId>, [Option<LogId>; 2]);

impl Roles {
    fn of(metrics: &RaftServerMetrics<TypeConfig>) -> Self {
        let memberships = [&metrics.membership_config, &metrics.committed_membership_config].map(|one| *one.log_id());
        Self(metrics.vote, metrics.state, metrics.current_leader, memberships)
    }
}

/// Notices new [`Roles`], without waking a task for the other changes.
struct RoleWatch {
    /// With the time of their change.
    last: Mutex<(Roles, Instant)>,
    changed: Signal,
}

impl RoleWatch {
    fn start(replica: &Replica) -> Arc<Self> {
        let server = replica.consensus.raft.server_metrics();
        let last = Mutex::new((Roles::of(&server.borrow_watched()), Instant::now()));
        let watch = Arc::new(Self { last, changed: Signal::default() });
        let observer = watch.clone();
        server.observe(move |metrics| {
            let roles = Roles::of(metrics);
            let mut last = observer.last.lock();
            if last.0 != roles {
                *last = (roles, Instant::now());
                observer.changed.notify();
            }
        });
        watch
    }
}

/// Runs until the group stops.
pub(super) async fn watch(replica: Arc<Replica>) {
    tokio::select! {
        biased;
        () = follow_metrics(replica.clone()) => {}
        () = rare(replica.repair_damage()) => {}
        () = rare(renew_lease(&replica)) => {}
        () = rare(replica.replace_lost_leaders()) => {}
    }
}

/// Sends heartbeats whenever reads ask for them. Unlike a barrier, that does not wait for an entry that is being
/// applied.
async fn renew_lease(replica: &Replica) {
    let consensus = &replica.consensus;
    loop {
        consensus.lease.wanted.notified().await;
        replica.wake();
        let confirmed = consensus.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        if let Ok(Ok(_)) = tokio::time::timeout(replica.timings.election_min, confirmed).await
            && !replica.is_stopping()
        {
            update_lease(replica, &consensus.metrics());
        }
    }
}

fn update_lease(replica: &Replica, metrics: &Metrics) -> LeaseFacts {
    let facts =
        LeaseFacts::of(replica.me.member, metrics, &replica.consensus.last_contact, replica.timings.election_max);
    if let Some(main) = replica.main.as_ref().filter(|_| facts.leads) {
        main.clocks.agree_at_first(metrics.membership_config.voter_ids());
    }
    replica.consensus.lease.update(&facts);
    facts
}

async fn follow_metrics(replica: Arc<Replica>) {
    let mut metrics = replica.consensus.raft.metrics();
    let mut watch = Watch {
        leader: LeaderInfo::default(),
        quorum: QuorumWatch::new(),
        sleep: Sleep::new(),
        maintenance: Maintenance::new(replica.clone()),
        state: ServerState::default(),
        version: 0,
        memberships: [None; 2],
        members: BTreeMap::new(),
        voters: BTreeSet::new(),
        was_member: false,
        troubles: [false; 3],
        replica: replica.clone(),
    };
    let roles = RoleWatch::start(&replica);
    loop {
        let new_roles = roles.changed.next();
        let seen = metrics.borrow_watched().clone();
        let next_look = watch.look(&seen);
        if replica.is_stopping() || seen.running_state.is_err() {
            return;
        }
        let looked = Instant::now();
        let changed = tokio::select! {
            biased;
            () = replica.stop.notified() => return,
            changed = metrics.changed() => changed.is_ok(),
            () = replica.consensus.activity.look.notified(), if replica.is_dependent() => {
                watch.maintenance.run_soon();
                continue;
            }
            () = tokio::time::sleep(next_look) => true,
        };
        if !changed {
            replica.consensus.health.fail("the consensus task ended unexpectedly".into());
            return;
        }
        // The metrics of an idle member change less often, so that it saves this timer.
        let has_new_roles = roles.last.lock().1.elapsed() < MAX_POLL_INTERVAL;
        let interval = if has_new_roles { MIN_POLL_INTERVAL } else { steady_interval(&replica, seen.state) };
        let rest = interval.saturating_sub(looked.elapsed());
        if !rest.is_zero() {
            tokio::select! {
                biased;
                () = replica.stop.notified() => return,
                () = new_roles => {}
                () = replica.consensus.activity.look.notified(), if replica.is_dependent() => watch.maintenance.run_soon(),
                () = tokio::time::sleep(rest) => {}
            }
        }
    }
}

/// Returns the least time between two looks at a group whose leader and members have not changed lately.
fn steady_interval(replica: &Replica, state: ServerState) -> Duration {
    if replica.is_dependent() && state.is_follower() {
        return FOLLOWER_SAMPLE_INTERVAL;
    }

    let is_dependent_leader = replica.is_dependent() && state.is_leader();
    let must_announce_commit = replica.consensus.followers.lack_commit.load(Relaxed);
    let looks = if is_dependent_leader && !must_announce_commit { DEPENDENT_LEADER_LOOKS } else { STEADY_LOOKS };
    (replica.timings.election_min / looks).min(MAX_POLL_INTERVAL)
}

impl Watch {
    /// Returns the maximum time until the next look.
    fn look(&mut self, metrics: &Metrics) -> Duration {
        let replica = self.replica.clone();
        if let Err(fatal) = &metrics.running_state {
            replica.consensus.health.fail(plain(fatal));
            return MAX_POLL_INTERVAL;
        }
        let facts = update_lease(&replica, metrics);
        replica.consensus.own_flush.set_leadership((facts.leads && !facts.alone).then(|| *metrics.vote.leader_id()));
        // openraft may be waiting for a disk that hangs. The followers then must not take this claim for heartbeats.
        let claims = facts.leads && !replica.is_stopping() && !replica.consensus.disk.hangs();
        replica.siblings.set_leading(replica.id, claims.then_some(facts.term));
        if !replica.is_dependent() {
            let leader = metrics.current_leader.filter(|leader| *leader != replica.me.member);
            self.quorum.check(&replica, &facts, leader);
            leader.inspect(|leader| replica.transport.check_silence(*leader, &replica.timings, replica.silence));
        }
        self.announce_commit(metrics);
        self.follow_leader(metrics);
        self.follow_members(metrics);
        self.follow_troubles();
        self.maintenance.run_if_due(metrics, &self.leader);
        let is_awake = !replica.is_dependent() || self.sleep.check(&replica, metrics, &facts);
        if is_awake { MAX_POLL_INTERVAL } else { ASLEEP_POLL_INTERVAL }
    }

    /// Sends heartbeats at once if the followers wait for the commit of an entry that took long to apply.
    fn announce_commit(&self, metrics: &Metrics) {
        let has_applied_all = metrics.last_applied.map(|id| id.index()) == metrics.last_log_index;
        if has_applied_all && self.replica.consensus.followers.lack_commit.swap(false, Relaxed) {
            let replica = self.replica.clone();
            spawn(async move { replica.consensus.barrier.wait().await });
        }
    }

    /// Signals a change of this member's health, so that nothing above has to poll the status of an idle group.
    fn follow_troubles(&mut self) {
        let consensus = &self.replica.consensus;
        let no_room = !consensus.log.has_room() || consensus.counters.is_short_of_room();
        let now = [no_room, consensus.disk.hangs(), consensus.requests.snapshots.is_receiving()];
        if std::mem::replace(&mut self.troubles, now) != now {
            self.replica.leader_changed.notify();
        }
    }

    /// Reports a new leader or term. The process logs the events itself; the log lines here are for debugging.
    fn follow_leader(&mut self, metrics: &Metrics) {
        let replica = &self.replica;
        let me = replica.me.member;
        let counters = &replica.consensus.counters;
        if metrics.state != self.state {
            if metrics.state == ServerState::Candidate {
                counters.elections.fetch_add(1, Relaxed);
            }
            self.state = metrics.state;
        }
        let membership = &metrics.membership_config;
        let describe = |id| replica.describe(id, membership.get_node(&id).map_or(&Member::default(), |member| member));
        let leader = metrics.current_leader.map(|id| (id, describe(id)));
        let is_self = metrics.state == ServerState::Leader && metrics.current_leader == Some(me);
        let now = LeaderInfo { leader, is_self, term: metrics.current_term };
        if self.leader == now {
            return;
        }
        let before = std::mem::replace(&mut self.leader, now.clone());
        *replica.leader.lock() = now.clone();
        if now.leader.is_some() {
            replica.cut_off.end();
        }
        self.maintenance.run_soon();
        replica.leader_changed.notify();
        let leader = now.leader.as_ref().map(|(id, _)| *id);
        if before.is_self && !now.is_self {
            tracing::debug!(group = replica.id, term = now.term, "this member no longer leads");
            counters.emit(Event::LostLeadership { term: now.term });
            self.abandon_proposals_soon();
        }
        if before.leader.as_ref().map(|(id, _)| *id) != leader || (now.is_self && before.term != now.term) {
            if leader.is_some() {
                counters.leader_changes.fetch_add(1, Relaxed);
            }
            if now.is_self {
                tracing::debug!(group = replica.id, term = now.term, "this member leads now");
                counters.emit(Event::BecameLeader { term: now.term });
            } else {
                tracing::debug!(group = replica.id, ?leader, term = now.term, "the leader has changed");
                counters.emit(Event::LeaderIs { leader, term: now.term });
            }
        }
    }

    /// Answers the callers of proposals that get no answer otherwise. The next leader commits or replaces the entries
    /// of this one, which answers them. But a member that does not reach the next leader can't wait for that.
    fn abandon_proposals_soon(&self) {
        let replica = self.replica.clone();
        spawn(async move {
            tokio::time::sleep(replica.timings.election_max).await;
            if !replica.consensus.raft.is_leader() {
                replica.consensus.proposer.abandon();
            }
        });
    }

    fn follow_members(&mut self, metrics: &Metrics) {
        let replica = &self.replica;
        // The first metrics, from before openraft has started, name no members. An open group has some.
        let Some(id) = metrics.membership_config.log_id() else { return };
        if !replica.is_dependent() {
            replica.clocks.note_membership(id.index);
        }
        let current = (replica.consensus.machine.version(), [Some(*id), *metrics.committed_membership_config.log_id()]);
        if (self.version, self.memberships) == current {
            return;
        }
        (self.version, self.memberships) = current;
        let effective = metrics.membership_config.membership();
        let members: BTreeMap<MemberId, Member> = effective.nodes().map(owned).collect();
        let voters: BTreeSet<MemberId> = effective.voter_ids().collect();
        self.emit_changes(&members, &voters);
        let me = replica.me.member;
        // A dependent group takes a member back whose removal from the main group has failed.
        let is_gone = self.was_member
            && !replica.is_dependent()
            && !members.contains_key(&me)
            && metrics.committed_membership_config.get_node(&me).is_none();
        self.was_member |= members.contains_key(&me);
        replica.consensus.followers.set_voters(voters.clone(), witnesses_in(effective));
        replica.consensus.followers.forget_all_but(|id| members.contains_key(&id));
        self.members = members;
        self.voters = voters;
        let committed = metrics.committed_membership_config.membership();
        replica.publish_members(effective, committed);
        replica.catalog_changed.notify();
        if replica.is_dependent() {
            replica.leader_changed.notify();
        }
        if is_gone {
            replica.was_removed();
        }
    }

    /// Reports changes since this member belongs to the group. Does not report the first membership with this member in
    /// it, after a start or a join.
    fn emit_changes(&self, members: &BTreeMap<MemberId, Member>, voters: &BTreeSet<MemberId>) {
        if !self.was_member {
            return;
        }
        let counters = &self.replica.consensus.counters;
        for (id, member) in members.iter().filter(|(id, _)| !self.members.contains_key(id)) {
            counters.emit(Event::MemberAdded { id: *id, member: self.replica.describe(*id, member) });
        }
        for id in voters.difference(&self.voters).filter(|id| self.members.contains_key(id)) {
            counters.emit(Event::MemberPromoted { id: *id });
        }
        for id in self.members.keys().filter(|id| !members.contains_key(id)) {
            counters.emit(Event::MemberRemoved { id: *id });
        }
    }
}
