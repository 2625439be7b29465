//! The group as Sentinel clients see it: a master with replicas, and a Sentinel in each member.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_common::hub::Message;
use quorate_keyspace::error::CmdError;
use quorate_raft::{GroupStatus, MemberId};
use quorate_shard::shard::roster::{Listed, Presence};
use quorate_shard::tenant::Tenant;
use tokio::time::{Instant, timeout};

use crate::context::{LOADING, Shared};
use crate::dispatch::facts::host_port;

/// The services: `default`, and each other tenant that has a port.
pub(crate) fn services(sentinel: &Shared) -> impl Iterator<Item = Arc<Tenant>> {
    [sentinel.accounts().clone()].into_iter().chain(sentinel.member().tenants.all().into_iter().filter(has_port))
}

pub(crate) fn has_port(tenant: &Arc<Tenant>) -> bool {
    tenant.port_with(0).is_some()
}

/// Whether this member has loaded a tenant, and reaches its leader or a majority that can elect one.
pub(crate) fn is_reachable(tenant: &Tenant) -> bool {
    let Some(group) = tenant.ready().map(|router| router.primary().group()) else { return false };
    let is_connected = |id: &MemberId| *id == group.member_id() || group.connected_run(*id).is_some();
    let reaches_majority = || {
        let voters = group.voters();
        2 * voters.iter().filter(|id| is_connected(id)).count() > voters.len()
    };
    group.cut_off().is_none() && (group.leader_id().as_ref().is_some_and(is_connected) || reaches_majority())
}

/// The group while it has a leader that can serve.
#[derive(Clone)]
pub(crate) struct Topology {
    /// `sentinel-master-name`.
    pub(crate) name: String,
    pub(crate) master: Listed,
    pub(crate) members: Vec<Listed>,
    pub(crate) status: GroupStatus,
    /// They may be Sentinels, but are neither the master nor replicas.
    witnesses: BTreeSet<MemberId>,
}

impl Topology {
    /// Asks the leader to confirm its leadership, so it waits for the end of an election.
    ///
    /// # Errors
    /// If this member is loading or cut off, or no leader is elected within `write-timeout`.
    pub(crate) async fn confirmed(tenant: &Tenant) -> Result<Self, CmdError> {
        let executor = tenant.ready().ok_or(LOADING)?.primary();
        let deadline = Instant::now() + tenant.settings.write_timeout();
        while Instant::now() < deadline {
            let changed = tenant.roster.next_change(executor.group());
            executor.latest_revision().await?;
            if let Some(topology) = Self::of(tenant, executor.group().status().await) {
                return Ok(topology);
            }
            let _ = timeout(deadline.saturating_duration_since(Instant::now()), changed).await;
        }
        Err(CmdError::fixed("CLUSTERDOWN This member does not know the leader yet; ask another one"))
    }

    /// `None` if no leader with the data is known.
    pub(crate) fn of(tenant: &Tenant, status: GroupStatus) -> Option<Self> {
        let members = tenant.members(&status);
        let witnesses = tenant.witnesses();
        let leader = status.leader.filter(|id| !witnesses.contains(id))?;
        let master = members.iter().find(|member| member.status.id == leader)?.clone();
        Some(Self { name: tenant.settings.sentinel_master_name().to_string(), master, members, status, witnesses })
    }

    fn is_replica(&self, member: &Listed) -> bool {
        member.status.id != self.master.status.id && !self.witnesses.contains(&member.status.id)
    }

    /// All members but the leader, the witnesses and those that stop.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Listed> + Clone {
        let is_listed = |member: &&Listed| self.is_replica(member) && member.presence != Presence::Stopping;
        self.members.iter().filter(is_listed)
    }

    /// The other members that have a Sentinel port and do not stop, each with its address.
    pub(crate) fn sentinels(&self) -> impl Iterator<Item = (&Listed, &str)> + Clone {
        let others = self.members.iter().filter(|member| member.status.id != self.status.id);
        let staying = others.filter(|member| member.presence != Presence::Stopping);
        staying.filter_map(|member| Some((member, member.profile.sentinel.as_deref()?)))
    }

    /// The majority of the voters.
    pub(crate) fn quorum(&self) -> usize {
        self.members.iter().filter(|member| member.status.voter).count() / 2 + 1
    }

    /// `name host port` of the master.
    fn master_text(&self) -> String {
        format!("{} {}", self.name, spaced(&self.master.status.member.client))
    }

    /// The event for a master that has stopped responding.
    pub(crate) fn master_is_down(&self) -> Message {
        event("+sdown", format!("master {}", self.master_text()))
    }

    /// The events that lead from an earlier topology to this one, with the payloads of Redis.
    pub(crate) fn events_since(&self, before: &Self, node_id: impl Fn(u64) -> String) -> Vec<Message> {
        let (mut events, master) = (Vec::new(), self.master_text());
        let has_switched = before.master.status.member.client != self.master.status.member.client;
        if has_switched {
            let (old, new) = (spaced(&before.master.status.member.client), spaced(&self.master.status.member.client));
            events.push(event("+new-epoch", self.status.term.to_string()));
            events.push(event("+switch-master", format!("{} {old} {new}", self.name)));
        }
        for member in &self.members {
            let known = before.members.iter().find(|known| known.status.id == member.status.id);
            let mut add = |kind: &str, name: &str, address: &str, is_new: bool| {
                let payload = format!("{kind} {name} {} @ {master}", spaced(address));
                if is_new {
                    events.push(event(&format!("+{kind}"), payload.clone()));
                }
                let has_served = is_new || known.is_some_and(Listed::serves);
                if has_served != member.serves() {
                    events.push(event(if has_served { "+sdown" } else { "-sdown" }, payload));
                }
            };
            // node-redis misses `+switch-master`, and moves on the `+slave` that follows it.
            if self.is_replica(member) {
                let address = &member.status.member.client;
                add("slave", address, address, has_switched || known.is_none());
            }
            if let Some(address) = member.profile.sentinel.as_ref().filter(|_| member.status.id != self.status.id) {
                let is_new = known.is_none_or(|known| known.profile.sentinel.as_ref() != Some(address));
                add("sentinel", &node_id(member.status.id), address, is_new);
            }
        }
        events
    }

    /// The event for a master that responds again.
    pub(crate) fn master_is_back(&self) -> Message {
        event("-sdown", format!("master {}", self.master_text()))
    }
}

fn event(channel: &str, payload: String) -> Message {
    Message { sharded: false, channel: channel.to_owned().into(), payload: payload.into() }
}

/// `host port`.
fn spaced(address: &str) -> String {
    let (host, port) = host_port(address);
    format!("{host} {port}")
}
