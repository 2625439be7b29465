//! Starts and stops this member's part in a group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cut_off::CutOff;
use super::replica::{Dependency, LeaderInfo, Replica};
use super::siblings::Siblings;
use super::{Group, clocks, comparison, watch};
use crate::clock::Clocks;
use crate::config::{NodeConfig, Start};
use crate::consensus::Consensus;
use crate::error::NodeError;
use crate::runtime::{self, Instant};
use crate::transport::Transport;
use crate::types::{Member, MemberId};

impl Group {
    /// Takes over a group whose consensus runs. No peer gets in before [`Group::run`].
    pub(crate) async fn new(
        consensus: Consensus,
        config: &NodeConfig,
        transport: Transport,
        start: &Start,
        siblings: Arc<Siblings<Replica>>,
        dependency: Option<Dependency>,
    ) -> Result<Self, NodeError> {
        let (Start::Bootstrap(own) | Start::Open(own)) = start;
        let replica = Replica {
            dependency,
            siblings,
            resumed: crate::signal::Signal::default(),
            id: consensus.group,
            me: config.identity,
            own: own.clone(),
            timings: config.timings.clone(),
            limits: config.limits.clone(),
            consensus,
            transport,
            clocks: Clocks::new(config.clock.clone()),
            leader: Mutex::new(LeaderInfo::default()),
            leader_changed: crate::signal::Signal::default(),
            cut_off: CutOff::default(),
            transfers: 0.into(),
            changing: tokio::sync::Mutex::new(()),
            stop: Notify::new(),
            removed: AtomicBool::new(false),
            refused: Mutex::new(None),
        };
        let memberships = replica.consensus.raft.with_raft_state(|state| {
            let members = &state.membership_state;
            (members.effective().membership().clone(), members.committed().membership().clone())
        });
        let (effective, committed) = memberships.await.map_err(|e| NodeError::Raft(e.to_string()))?;
        // Before any peer gets in: without known members, a removed one would pass.
        replica.publish_members(&effective, &committed);
        // A new group has no voters yet. It stamps its first entry with the time of this member's own clock.
        let me = config.identity.member;
        let is_new = matches!(start, Start::Bootstrap(_)) && effective.voter_ids().next().is_none();
        let voters: BTreeSet<MemberId> = effective.voter_ids().chain(is_new.then_some(me)).collect();
        if replica.dependency.is_none() {
            replica.clocks.agree(me, &voters);
        }
        Ok(Self { replica: Arc::new(replica) })
    }

    /// Starts the background tasks and lets peers in.
    pub(crate) fn run(&self) {
        let (replica, weak) = (&self.replica, Arc::downgrade(&self.replica));
        if let Some(on) = &replica.dependency {
            let _ = replica.consensus.machine.checkpoints().install_turn.set(replica.siblings.install_turn.clone());
            replica.siblings.add(replica, &on.main);
        } else {
            let refused = weak.clone();
            replica.transport.on_refused(Box::new(move |by, refusal, reason| {
                if let Some(replica) = refused.upgrade() {
                    replica.was_refused(by, refusal, reason);
                }
            }));
        }
        tokio::spawn(watch::watch(replica.clone()));
        if replica.dependency.is_none() {
            tokio::spawn(clocks::watch(weak.clone()));
        }
        tokio::spawn(comparison::watch(weak, replica.limits.check_interval));
        replica.transport.add_group(replica.id, replica.consensus.requests.clone());
        tokio::spawn(stand_for_election(replica.clone()));
    }

    /// Begins a new group with this member alone, unless the disk holds the group already.
    pub(crate) async fn bootstrap(&self, own: Member) -> Result<(), NodeError> {
        let (me, raft) = (self.replica.me, &self.replica.consensus.raft);
        let own = Member { incarnation: me.incarnation, wants_vote: true, ..own };
        if raft.is_initialized().await.map_err(|e| NodeError::Raft(e.to_string()))? {
            return Ok(());
        }
        raft.initialize(BTreeMap::from([(me.member, own)]))
            .await
            .map_err(|e| NodeError::Raft(format!("the group can't be bootstrapped: {e}")))?;
        // The caller records that the group exists. After a power failure, a member with that record and an empty log could
        // never continue.
        let mut on_disk = raft.watch_log_progress();
        let has_entry = on_disk.wait_until(|to| to.as_ref().is_some_and(|to| to.last_log_id.is_some()));
        has_entry.await.map(drop).map_err(|e| NodeError::Raft(format!("the first log entry could not be written: {e}")))
    }

    /// Begins a dependent group with these voters, unless it has begun already.
    pub(crate) fn found(&self, founders: Vec<MemberId>) {
        tokio::spawn(self.replica.clone().found(founders));
    }

    /// Begins an orderly stop: no more lease reads, and no failure is reported from here on.
    pub(crate) fn begin_stop(&self) {
        self.replica.consensus.health.stop();
        self.replica.stop.notify_one();
    }
}

/// Lets this member stand for election once it may vote.
async fn stand_for_election(replica: Arc<Replica>) {
    runtime::sleep(replica.consensus.requests.votes_from - Instant::now()).await;
    if !replica.removed.load(SeqCst) {
        replica.consensus.raft.runtime_config().elect(true);
    }
}
