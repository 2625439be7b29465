//! Starts and stops this member's part in a group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cut_off::CutOff;
use super::replica::{Handle, LeaderInfo, Replica};
use super::{clocks, comparison, watch};
use crate::activity::Activity;
use crate::clock::{Clocks, Voters};
use crate::config::{NodeConfig, Start};
use crate::consensus::Consensus;
use crate::consensus::evidence::Evidence;
use crate::error::NodeError;
use crate::runtime::spawn;
use crate::types::{Listing, Member};

impl Handle {
    /// Takes over a replica whose consensus runs, starts its background tasks and lets peers in.
    pub(crate) async fn attach(
        &self,
        consensus: Consensus,
        config: &NodeConfig,
        start: &Start,
        main: Option<Arc<Replica>>,
    ) -> Result<Arc<Replica>, NodeError> {
        let (Start::Bootstrap(own) | Start::Open(own)) = start;
        // The `dir` of a dependent group is that of its replica.
        let data_dir = main.as_ref().map_or(&config.dir, |main| &main.data_dir).clone();
        consensus.machine.keep_states_in(Evidence {
            disk: config.disk.clone(),
            data_dir: data_dir.clone(),
            group: self.id,
            owner: config.identity,
            clock: config.clock.clone(),
        });

        let replica = Arc::new(Replica {
            state: self.state.clone(),
            main,
            siblings: self.siblings.clone(),
            resumed: crate::signal::Signal::default(),
            own: own.clone(),
            data_dir,
            limits: config.limits.clone(),
            consensus,
            clocks: Clocks::new(config.clock.clone()),
            leader: Mutex::new(LeaderInfo::default()),
            cut_off: CutOff::default(),
            comparisons: Default::default(),
            supplies: Default::default(),
            copying: Activity::default(),
            keeping: Default::default(),
            stop: Notify::new(),
        });
        let memberships = replica.consensus.raft.with_raft_state(|state| {
            let members = &state.membership_state;
            let index = members.effective().log_id().as_ref().map_or(0, |id| id.index);
            (index, members.effective().membership().clone(), members.committed().membership().clone())
        });
        let (index, effective, committed) = memberships.await.map_err(|e| NodeError::Raft(e.to_string()))?;
        // Before any peer gets in: without known members, a removed one would pass.
        replica.publish_members(&effective, &committed);
        // A new group has no voters yet. It stamps its first entry with the time of this member's own clock.
        let me = config.identity.member;
        let is_new = matches!(start, Start::Bootstrap(_)) && effective.voter_ids().next().is_none();
        let voters = Voters { ids: effective.voter_ids().chain(is_new.then_some(me)).collect(), index };
        if !self.is_dependent() {
            replica.clocks.note_membership(index);
            replica.clocks.agree(me, &voters);
            spawn(clocks::watch(Arc::downgrade(&replica)));
            self.siblings.remove(self.id);
            self.leader_hint.term.store(0, SeqCst);
        } else {
            let _ = replica.consensus.machine.checkpoints().install_turn.set(self.siblings.install_turn.clone());
        }
        *self.replica.write() = Some(replica.clone());
        if self.removed.load(SeqCst) {
            replica.was_removed();
        }
        spawn(watch::watch(replica.clone()));
        spawn(comparison::watch(Arc::downgrade(&replica), replica.limits.check_interval));
        self.transport.add_group(replica.consensus.group, replica.consensus.requests.clone());
        self.catalog_changed.notify();
        self.leader_changed.notify();
        Ok(replica)
    }

    /// Stops the replica for good, if there is one. Afterwards it writes to none of its files.
    pub(crate) async fn detach(&self) {
        let Some(replica) = self.replica.write().take() else { return };
        self.transport.remove_group(replica.consensus.group);
        replica.begin_stop();
        self.siblings.set_leading(self.id, None);
        self.leader_changed.notify();
        replica.consensus.machine.mark_deleted();
        let _ = replica.consensus.raft.shutdown().await;
        replica.consensus.machine.until_last_entry_ends().await;
        drop(replica.consensus.machine.checkpoints().contents.lock().await);
        // The state machine outlives its replica, and no entry would end the dispute for it.
        replica.consensus.machine.integrity().set_disputed(false);
    }
}

impl Replica {
    /// Begins a new group with this member alone, unless the disk holds the group already.
    pub(crate) async fn bootstrap(&self, own: Member) -> Result<(), NodeError> {
        let me = self.me;
        let raft = &self.consensus.raft;
        let own = Member { incarnation: me.incarnation, wants_vote: true, ..own };
        if raft.is_initialized().await.map_err(|e| NodeError::Raft(e.to_string()))? {
            return Ok(());
        }
        // This returns when the entry is on disk. The caller records that the group exists, and a member with that
        // record and an empty log could never continue.
        let initialized = raft.initialize(BTreeMap::from([(me.member, Listing::with_data(own))])).await;
        initialized.map_err(|e| NodeError::Raft(format!("the group can't be bootstrapped: {e}")))
    }

    /// Begins an orderly stop: no more lease reads, and no failure is reported from here on.
    pub(crate) fn begin_stop(&self) {
        self.consensus.health.stop();
        self.stop.notify_one();
    }
}
