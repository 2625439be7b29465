//! Removes an entry from the logs of all replicas, so that none applies it again: not after a restart, and not as a new
//! member.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use futures_util::future::join_all;

use super::Group;
use super::messages::{GroupRequest, outcome};
use super::replica::Replica;
use crate::consensus::log_store::sync;
use crate::error::ChangeError;
use crate::placement::number_of;
use crate::services::GROUPS;
use crate::types::MemberId;

impl Group {
    /// Has each replica take the next step towards a checkpoint that includes an entry, and a log without it. Returns
    /// the members that are not there yet; call it until there are none. Fails while no majority of the voters has the
    /// data. Leader only.
    pub async fn compact(&self, index: u64) -> Result<Vec<MemberId>, ChangeError> {
        let replica = self.leading_replica()?;
        let listed = || {
            let metrics = replica.consensus.metrics();
            let all = metrics.membership_config.nodes().chain(metrics.committed_membership_config.nodes());
            let number = |member| if replica.is_dependent() { number_of(member) } else { 0 };
            all.map(|(id, member)| (*id, number(member))).collect::<std::collections::BTreeSet<_>>()
        };
        let asked = listed();
        let me = self.member_id();
        let lags = async |(id, number): &(MemberId, u32)| {
            let request = GroupRequest::Compact(index, *number).encode(self.id());
            let answer = replica.transport.call(*id, GROUPS, request, replica.max_silence()).await;
            (!answer.is_ok_and(|answer| answer.first() == Some(&outcome::DONE))).then_some(*id)
        };
        let others = join_all(asked.iter().filter(|(id, _)| *id != me).map(lags).collect::<Vec<_>>()).await;
        let mut left: Vec<MemberId> = others.into_iter().flatten().collect();
        // The others may still need this member's entries.
        if !replica.compact(index, left.is_empty()).await {
            left.push(me);
        }
        // A member that has joined meanwhile, under this leader or a newer one, may have got the entry.
        if left.is_empty() && (self.read_index().await.is_err() || listed() != asked) {
            return Err(ChangeError::Busy);
        }
        // Without the entry, only the states have its result, and a replica may have lost its state since the purge.
        if left.is_empty() {
            replica.check_majority_has_data().await?;
        }
        Ok(left)
    }

    /// Returns whether the last checkpoint of this member's replica did not fit on its disk.
    pub fn lacks_room_for_checkpoint(&self) -> bool {
        self.handle.with(|replica| replica.consensus.counters.is_short_of_room()) == Some(true)
    }
}

impl Replica {
    /// Returns whether the log no longer has an entry. Otherwise begins a checkpoint, or the purge after it.
    pub(super) async fn compact(self: &Arc<Self>, index: u64, may_purge: bool) -> bool {
        let consensus = &self.consensus;
        if consensus.log.purged().is_some_and(|(upto, _)| upto >= index) {
            return sync(&consensus.log).await.is_ok();
        }
        // A witness takes no parcel, but as a leader it could send the entry to a new copy.
        if consensus.is_witness() && consensus.machine.applied_index() >= Some(index) {
            self.begin_witness_purge();
        }
        if consensus.is_damaged() {
            return false;
        }
        if consensus.machine.checkpoints().durable.index() >= Some(index) {
            if may_purge && self.have_witnesses_synced(index).await {
                let _ = consensus.raft.trigger().purge_log(index).await;
            }
        } else if consensus.machine.applied_index() >= Some(index) {
            consensus.machine.checkpoints().ends_move.store(true, SeqCst);
            // openraft ignores this while it writes a checkpoint.
            let _ = consensus.raft.trigger().snapshot().await;
        }
        false
    }
}
