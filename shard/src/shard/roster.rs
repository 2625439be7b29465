//! What members know about each other without the log: zones, priorities, Sentinel ports and planned stops.
//!
//! Each member sends its [`Profile`] to the others when it changes, and after either side has restarted
//! (`tasks/profiles.rs`). Profiles only steer clients, leadership and memory; consistency does not depend on them.
//!
//! Each group has its own exchange, because a member may catch up or transfer leadership in only one of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::config::{Appendfsync, Settings};
use quorate_keyspace::Level;
use quorate_raft::{Group, GroupStatus, MemberId, MemberStatus, Signal};
use serde::{Deserialize, Serialize};

use crate::shard::executor::Executor;

/// Interval at which the meta group's roster is checked for changes. There, health depends on how long a member has
/// been silent, so it can change without a notification.
const HEALTH_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// From this feature level on, every member sends its profile.
const ALL_SEND: Level = 4;

/// What a member says about itself. JSON between members; unknown fields are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// The address of its Sentinel port.
    pub sentinel: Option<String>,
    /// Its `zone`.
    pub zone: Option<String>,
    /// Its `leader-priority`, or 0 while it is drained, or its disk is full or hangs.
    pub priority: u32,
    /// Its `maxmemory`.
    pub maxmemory: u64,
    /// Whether an orderly stop has begun.
    pub stopping: bool,
    /// Whether it loads its data or receives a snapshot.
    pub catching_up: bool,
    /// See [`Group::transfers`].
    pub transfers: u64,
    /// Its `tenant-port-offset`.
    pub tenant_port_offset: i32,
    /// Its `cluster-client-port`.
    pub cluster_port: Option<u16>,
    /// Whether it acknowledges entries before it has synced them (`appendfsync`).
    pub syncs_later: bool,
    /// Whether its disk hangs.
    pub disk_hangs: bool,
}

/// The profile of a member that has sent none, for example because it runs an earlier version.
impl Default for Profile {
    fn default() -> Self {
        Self {
            sentinel: None,
            zone: None,
            priority: 1,
            maxmemory: 0,
            stopping: false,
            catching_up: false,
            transfers: 0,
            tenant_port_offset: 0,
            cluster_port: None,
            syncs_later: false,
            disk_hangs: false,
        }
    }
}

/// What members send to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    #[serde(flatten)]
    pub(crate) profile: Profile,
    /// Only in the meta group: the most data that its `memory-limit` allows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) capacity: Option<u64>,
    /// Whether a search index of its replica is incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) indexing: bool,
    /// Only in the meta group: its [`Settings::equal_on_voters`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) settings: BTreeMap<String, String>,
}

/// Whether clients should use a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// They should.
    Serving,
    /// It still works, but they should leave.
    Stopping,
    /// It does not respond, its disk hangs, or it does not have the data yet.
    Down,
}

/// A member of the group with all that is known about it.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Its state in the group.
    pub status: MemberStatus,
    /// Its last profile.
    pub profile: Profile,
    /// Whether clients should use it.
    pub presence: Presence,
}

impl Listed {
    /// Whether clients should use it.
    pub fn serves(&self) -> bool {
        self.presence == Presence::Serving
    }
}

/// The profiles of all members.
pub struct Roster {
    settings: Settings,
    /// The last announcement of each other member, also while it is down, with the run of the process that has sent it.
    others: Mutex<BTreeMap<MemberId, (Option<u128>, Announcement)>>,
    is_stopping: AtomicBool,
    changed: Signal,
}

impl Roster {
    pub(crate) fn new(settings: Settings) -> Self {
        Self { settings, others: Mutex::default(), is_stopping: AtomicBool::new(false), changed: Signal::default() }
    }

    /// Announces that this member stops.
    pub fn set_stopping(&self) {
        self.is_stopping.store(true, SeqCst);
        self.changed.notify();
    }

    /// Whether an orderly stop of this member has begun.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(SeqCst)
    }

    /// Signals that a setting in this member's profile may have changed.
    pub(super) fn note_change(&self) {
        self.changed.notify();
    }

    pub(crate) fn receive(&self, group: &Group, from: MemberId, announcement: Announcement) {
        group.set_stands_back(from, announcement.profile.priority == 0);
        let members = group.members();
        let mut others = self.others.lock();
        // Ids only grow. A higher one belongs to a member whose join this one has not seen yet, and who sends no second
        // profile.
        others
            .retain(|known, _| members.iter().any(|(id, ..)| id == known) || members.iter().all(|(id, ..)| id < known));
        others.insert(from, (group.connected_run(from), announcement));
        drop(others);
        self.changed.notify();
    }

    /// The most data that other members can hold, as far as it is known. It may include members that were removed.
    pub(crate) fn capacities(&self) -> BTreeMap<MemberId, u64> {
        self.others.lock().iter().filter_map(|(id, (_, announced))| Some((*id, announced.capacity?))).collect()
    }

    /// The settings that this member announces in a group.
    pub(crate) fn announced_settings(&self, group: &Group) -> BTreeMap<String, String> {
        if group.is_dependent() { BTreeMap::new() } else { self.settings.equal_on_voters() }
    }

    /// A warning for each setting in which this member differs from another one, if both vote and have the data.
    pub(crate) fn unequal_settings(&self, group: &Group) -> Vec<String> {
        let voters = group.voters_with_data();
        if !voters.contains(&group.member_id()) {
            return Vec::new();
        }

        let others = self.others.lock();
        let warning = |(name, own): (String, String)| {
            let values = voters.iter().filter_map(|id| Some((id, others.get(id)?.1.settings.get(&name)?)));
            let (id, other) = values.into_iter().find(|(_, other)| **other != own)?;
            Some(format!("{name} is {own:?} on this member, but {other:?} on member {id}: give all voters one value"))
        };
        self.announced_settings(group).into_iter().filter_map(warning).collect()
    }

    /// Whether another member is known to have an incomplete search index, so that it could answer no query as the
    /// leader.
    pub(crate) fn is_indexing(&self, id: MemberId) -> bool {
        self.others.lock().get(&id).is_some_and(|(_, announced)| announced.indexing)
    }

    /// The `tenant-port-offset` of another member, as far as it is known.
    pub(crate) fn tenant_port_offset(&self, id: MemberId) -> i32 {
        self.others.lock().get(&id).map_or(0, |(_, announced)| announced.profile.tenant_port_offset)
    }

    /// The `cluster-client-port` of another member, as far as it is known.
    pub fn cluster_port(&self, id: MemberId) -> Option<u16> {
        self.others.lock().get(&id)?.1.profile.cluster_port
    }

    /// Whether another member is known to acknowledge entries before it has synced them.
    pub fn syncs_later(&self, id: MemberId) -> bool {
        self.others.lock().get(&id).is_some_and(|(_, announced)| announced.profile.syncs_later)
    }

    /// Resolves when the result of [`Roster::list`] may differ from that at the time of this call.
    pub fn next_change(&self, group: &Group) -> impl Future<Output = ()> {
        let (profiles, leadership) = (self.changed.next(), group.leadership().next());
        let polls = !group.is_dependent();
        async move {
            tokio::select! {
                biased;
                () = profiles => {}
                () = leadership => {}
                () = tokio::time::sleep(HEALTH_SAMPLE_INTERVAL), if polls => {}
            }
        }
    }

    /// The members in `status`, in the order of their ids.
    pub fn list(&self, executor: &Executor, status: &GroupStatus) -> Vec<Listed> {
        let (group, all_send) = (executor.group(), executor.engine().level() >= ALL_SEND);
        let listed = |member: &MemberStatus| {
            let known = self.others.lock().get(&member.id).map(|(run, announced)| (*run, announced.profile.clone()));
            let (is_starting, profile) = match known {
                _ if member.id == status.id => (false, self.own(group, status)),
                Some((run, profile)) if run.is_none() || run == group.connected_run(member.id) => (false, profile),
                // It has restarted. Below that level, it may now run a version without profiles.
                Some((_, profile)) => (all_send, Profile { stopping: false, catching_up: false, ..profile }),
                None => (all_send && !member.voter, Profile::default()),
            };
            let presence = match () {
                () if is_starting || profile.catching_up || profile.disk_hangs || member.healthy == Some(false) => {
                    Presence::Down
                }
                () if profile.stopping => Presence::Stopping,
                () => Presence::Serving,
            };
            Listed { status: member.clone(), profile, presence }
        };
        status.members.iter().map(listed).collect()
    }

    pub(crate) fn own(&self, group: &Group, status: &GroupStatus) -> Profile {
        let is_drained = || !group.is_dependent() && group.catalog().draining.contains(&status.id);
        let disk_hangs = status.disk_hangs.is_some();
        Profile {
            syncs_later: self.settings.appendfsync() != Appendfsync::Always,
            disk_hangs,
            sentinel: self.settings.advertise_sentinel(),
            cluster_port: self.settings.cluster_client_port(),
            zone: self.settings.zone().map(|zone| zone.to_string()),
            priority: if status.no_room || disk_hangs || is_drained() { 0 } else { self.settings.leader_priority() },
            maxmemory: self.settings.maxmemory(),
            stopping: self.is_stopping(),
            catching_up: status.receiving_snapshot || !group.is_dependent() && group.replica_number().is_none(),
            transfers: group.transfers(),
            tenant_port_offset: self.settings.tenant_port_offset(),
        }
    }

    /// The voter that should follow the leader: of those that serve, the one with complete search indexes, then with
    /// the highest priority, and then with the longest log. A voter with priority 0 comes last.
    pub fn successor(&self, executor: &Executor, status: &GroupStatus) -> Option<Listed> {
        let witnesses = executor.group().witnesses();
        let may_lead = |member: &Listed| {
            member.serves()
                && !witnesses.contains(&member.status.id)
                && member.status.voter
                && Some(member.status.id) != status.leader
                && member.status.trouble.is_none()
        };
        let candidates = self.list(executor, status).into_iter().filter(may_lead);
        candidates.max_by_key(|Listed { status, profile, .. }| {
            (profile.priority > 0, !self.is_indexing(status.id), profile.priority, status.matched)
        })
    }
}
