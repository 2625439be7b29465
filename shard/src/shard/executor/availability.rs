//! Finds out where a request must run, and whether this member can serve it. No function here waits or asks another
//! member.

use std::sync::atomic::Ordering;

use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_raft::{GroupId, MemberId, Trust};

use super::{Attempt, ExecError, Executor, Refusal};

impl Executor {
    /// The leader, if it is another member. `None` if this member leads, or knows no leader. In both cases a request
    /// runs here, and consensus rejects it unless this member leads.
    pub(in crate::shard) fn leader_elsewhere(&self) -> Option<MemberId> {
        if self.group.is_leader() {
            return None;
        }
        self.group.leader_id().filter(|id| *id != self.group.member_id())
    }

    /// Whether entries can reach this member. Requests can travel through a third member, but entries need a direct
    /// connection with the leader. (`connected_run` identifies the leader's process, and is `None` without such a
    /// connection.)
    pub(in crate::shard) fn receives_log(&self) -> bool {
        self.leader_elsewhere().is_none_or(|leader| self.group.connected_run(leader).is_some())
    }

    /// Whether this member can learn the outcomes of its blocking calls: from the log, or by asking a leader that keeps
    /// them.
    pub(in crate::shard) fn learns_outcomes(&self) -> bool {
        self.engine.level() >= KEPT_OUTCOMES || self.receives_log()
    }

    /// The id by which errors name this shard. They do not name a primary shard, which may be the tenant's only one.
    pub(super) fn shard_id(&self) -> Option<GroupId> {
        if self.engine.is_primary() { None } else { Some(self.group.id()) }
    }

    /// Fails if this member was removed from the group. It then receives no more entries, so its clients must neither
    /// wait nor get stale data.
    pub(in crate::shard) fn check_membership(&self) -> Result<(), ExecError> {
        if !self.group.is_removed() {
            return Ok(());
        }

        // After a merge, other shards own the keys, and the session looks up their owner again.
        let was_merged = !self.engine.is_primary() && self.is_deleted.load(Ordering::SeqCst);
        if was_merged {
            return Err(ExecError::MOVED);
        }

        // All groups but the meta group are *dependent*: the catalog decides whether they exist. A dependent primary
        // group also ends when its tenant is deleted.
        let may_be_deleted_tenant = self.engine.is_primary() && self.group.is_dependent();
        if may_be_deleted_tenant {
            return Err(ExecError::unavailable("The tenant was deleted, or this member was removed; nothing was done"));
        }
        Err(ExecError::removed())
    }

    /// Checks that this member has a usable replica, for requests that cannot be forwarded.
    ///
    /// # Errors
    /// If the replica is being repaired or loaded, or is on other members.
    pub fn check_replica(&self) -> Result<(), ExecError> {
        // A replica has a number while it is open on this member.
        let is_repairing = self.engine.integrity().status().is_damaged && self.group.replica_number().is_some();
        if is_repairing {
            return Err(ExecError::unavailable(
                "This member is repairing its data; nothing was done. Use another member",
            ));
        }
        if !self.engine.is_fed() {
            return Ok(());
        }

        // Every member but a witness has the data of the meta group, so it is fed only until that has caught up.
        if !self.group.is_dependent() && !self.group.is_witness() {
            return Err(ExecError::NotDone(Refusal::Loading));
        }

        let own_id = self.group.member_id();
        let copies = self.group.voters_with_data();
        let other_voters = self.group.members().into_iter().filter(|(id, ..)| copies.contains(id) && *id != own_id);
        let addresses: Vec<String> = other_voters.map(|(_, member, _)| member.client).collect();
        Err(ExecError::invalid(format!("this member has no replica of the tenant; use {}", addresses.join(" or "))))
    }

    /// Fails while a link or a new site loads its first copy of the data. A read would wrongly report keys as missing.
    #[inline]
    pub(crate) fn check_data(&self) -> Result<(), ExecError> {
        if self.engine.lacks_data() { Err(ExecError::NotDone(Refusal::Loading)) } else { Ok(()) }
    }

    /// Fails while this member's replica is in a dispute. Call it after a look at the replica's keys, and drop the
    /// result on an error.
    #[inline]
    pub fn check_undisputed(&self) -> Result<(), ExecError> {
        let is_disputed = self.engine.integrity().is_disputed();
        if is_disputed { Err(ExecError::NotDone(Refusal::Disputed(self.group.id()))) } else { Ok(()) }
    }

    /// Lets an attempt count only if the replica has been intact since `trust`, and is not disputed.
    #[inline]
    pub(super) fn if_intact<T>(&self, trust: Trust, attempt: Attempt<T>) -> Attempt<T> {
        // The dispute comes first, because its loser is marked as damaged before the dispute ends.
        let undisputed = self.check_undisputed();
        match attempt {
            Attempt::Done(result) if self.engine.integrity().holds(trust) => Attempt::Done(undisputed.and(result)),
            _ => Attempt::Again,
        }
    }

    /// Fails if this member was removed, or can reach neither a majority nor a leader.
    pub(in crate::shard) fn check_reach(&self) -> Result<(), ExecError> {
        self.check_membership()?;
        match self.group.cut_off() {
            Some(why) => Err(ExecError::cut_off(&why, self.shard_id())),
            None => Ok(()),
        }
    }
}
