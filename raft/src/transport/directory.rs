//! The members that this node knows, to dial them and to check connections.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use uuid::Uuid;

use super::handshake::{Hello, Refusal};
use crate::config::Identity;
use crate::types::{GroupId, Member, MemberId};

/// The members of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupView {
    /// The members of the effective and of the committed membership.
    pub(crate) members: BTreeMap<MemberId, Member>,
    /// Removed members.
    pub(crate) removed: BTreeSet<MemberId>,
}

/// The members of all groups of this node.
pub(crate) struct Directory {
    me: Identity,
    groups: Mutex<BTreeMap<GroupId, GroupView>>,
}

impl Directory {
    pub(crate) fn new(me: Identity) -> Self {
        Self { me, groups: Mutex::default() }
    }

    /// Replaces the members of a group. Returns whether anything has changed.
    pub(crate) fn update(&self, group: GroupId, view: GroupView) -> bool {
        let mut groups = self.groups.lock();
        let news = groups.get(&group) != Some(&view);
        groups.insert(group, view);
        news
    }

    pub(crate) fn member(&self, id: MemberId) -> Option<Member> {
        self.groups.lock().values().find_map(|g| g.members.get(&id).cloned())
    }

    pub(crate) fn has(&self, id: MemberId) -> bool {
        self.groups.lock().values().any(|group| group.members.contains_key(&id))
    }

    pub(crate) fn find(&self, is_it: impl Fn(&Member) -> bool) -> Option<MemberId> {
        self.groups.lock().values().flat_map(|group| &group.members).find(|(_, one)| is_it(one)).map(|(id, _)| *id)
    }

    pub(crate) fn other_ids(&self) -> BTreeSet<MemberId> {
        let groups = self.groups.lock();
        groups.values().flat_map(|group| group.members.keys().copied()).filter(|id| *id != self.me.member).collect()
    }

    /// Returns all members except this one.
    pub(crate) fn others(&self) -> BTreeMap<MemberId, Member> {
        let mut all = BTreeMap::new();
        for group in self.groups.lock().values() {
            all.extend(group.members.iter().map(|(id, m)| (*id, m.clone())));
        }
        all.remove(&self.me.member);
        all
    }

    pub(crate) fn is_removed(&self, id: MemberId) -> bool {
        let groups = self.groups.lock();
        groups.values().any(|g| g.removed.contains(&id)) && !groups.values().any(|g| g.members.contains_key(&id))
    }

    /// Checks whether a dialler may connect.
    ///
    /// An id that this node does not know yet may belong to a member that joined while this node lagged. It knows the
    /// secret and the group, so it may connect. That includes an id whose allocation is the last entry that this node
    /// has: its owner may lead by now.
    pub(crate) fn judge(&self, hello: &Hello) -> Result<(), (Refusal, String)> {
        let me = &self.me;
        if self.groups.lock().is_empty() {
            // Without known members, the dialler's incarnation can't be checked.
            return Err((Refusal::Busy, format!("member {} has not loaded its groups yet", me.member)));
        }
        if hello.cluster != me.cluster {
            return Err((
                Refusal::Cluster,
                format!(
                    "member {} belongs to cluster {}, but member {} to cluster {}; start the latter with a data \
                     directory of the right cluster, or with an empty one and --join",
                    me.member, me.cluster, hello.from, hello.cluster
                ),
            ));
        }
        if hello.to != me.member {
            return Err((
                Refusal::NotMe,
                format!(
                    "this is member {}, not member {}: check that each has its own 'advertise-peer'",
                    me.member, hello.to
                ),
            ));
        }
        if hello.to_incarnation != me.incarnation && !hello.to_incarnation.is_nil() {
            return Err((
                Refusal::NotMe,
                format!(
                    "member {} has lost its disk and joined again, and member {} does not know this yet",
                    me.member, hello.from
                ),
            ));
        }
        let from = hello.from;
        if from == me.member {
            return Err((
                Refusal::NotMe,
                format!("member {from} is this member itself: two processes use the same identity"),
            ));
        }
        self.judge_member(from, hello.remote.incarnation)
    }

    /// Checks whether a member may stay connected. Repeated whenever the directory changes.
    pub(crate) fn judge_member(&self, from: MemberId, incarnation: Uuid) -> Result<(), (Refusal, String)> {
        if self.is_removed(from) {
            return Err((
                Refusal::Removed,
                format!(
                    "member {from} was removed from the cluster; to use the machine again, empty its data directory \
                     and join"
                ),
            ));
        }
        match self.member(from) {
            Some(member) if member.incarnation == incarnation => Ok(()),
            Some(_) => Err((
                Refusal::Incarnation,
                format!(
                    "member {from} started with a different data directory than the one it joined with: remove member \
                     {from}, empty the data directory and join again"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Returns this node's identity.
    pub(crate) fn me(&self) -> &Identity {
        &self.me
    }

    /// Returns the expected incarnation of a peer; nil: any.
    pub(crate) fn incarnation_of(&self, id: MemberId) -> Uuid {
        self.member(id).map_or(Uuid::nil(), |m| m.incarnation)
    }
}
