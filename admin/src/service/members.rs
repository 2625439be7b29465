//! Lists the members of a group, and checks the requests that add or remove one.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quorate_cluster::api::extension::{ExtendedMembersView, MembersExtension, NewMember, witness_needs_upgrade};
use quorate_cluster::api::{AddedView, ApiError, MemberView, MembersView, NO_DATA, Request, WantedRole, address_view};
use quorate_keyspace::level::{REPLICA_ROLES, required_version};
use quorate_raft::{ChangeError, GroupStatus, Member, MemberId, MemberStatus, ReplicaReport, Role, Trouble};
use serde_json::{Value, json};

use super::{AdminService, DISK_HANGS, STATUS_TIMEOUT};

/// A member that lacks more entries than this counts as lagging.
const LAGGING_ENTRIES: u64 = 1000;

/// What another member has reported about its replica.
#[derive(Clone, Copy, Default)]
struct MemberReport {
    applied: Option<u64>,
    lacks_data: bool,
}

impl AdminService {
    /// All members as this one sees them. With `ask`, asks each for its last applied entry, and whether it has the
    /// data.
    pub(crate) async fn members_here(&self, ask: bool) -> MembersView {
        let status = self.backend.status().await;
        let reports = if ask { self.ask_other_members(&status).await } else { BTreeMap::new() };
        let report_of = |id: MemberId| reports.get(&id).copied().unwrap_or_default();

        let mut members: Vec<_> =
            status.members.iter().map(|m| member_view(m, &status, report_of(m.id).applied)).collect();
        for view in members.iter_mut().filter(|view| view.progress.is_none()) {
            let lacks_data = report_of(view.id).lacks_data || view.id == status.id && status.damaged;
            // The other problems also cost the group a vote, so they come first.
            if lacks_data && ["ok", "lagging"].contains(&&*view.health) {
                view.health = NO_DATA.to_owned();
            }
        }
        for (view, listed) in members.iter_mut().zip(self.backend.local().profiles(&status)) {
            // Consensus may be waiting for that disk, so that the member seems unreachable.
            if listed.profile.disk_hangs && listed.status.encrypted.is_some() {
                view.health = DISK_HANGS.to_owned();
            }
            (view.zone, view.maxmemory) =
                (listed.profile.zone, Some(listed.profile.maxmemory).filter(|bytes| *bytes > 0));
        }
        MembersView {
            members,
            leader: status.leader,
            term: status.term,
            group: self.backend.local().group(),
            // The last change that this member knows is its own removal, which it may not know to be committed.
            changing: status.membership_changing && !status.removed,
            removed: status.removed,
            eviction_policy: self.backend.local().eviction_policy(),
        }
    }

    /// Adds the witnesses that this member knows.
    pub(crate) fn with_witnesses(&self, base: MembersView) -> ExtendedMembersView {
        let witnesses = self.backend.local().main().map(|main| main.group().witnesses()).unwrap_or_default();
        ExtendedMembersView { base, extension: MembersExtension { witnesses } }
    }

    async fn ask_other_members(&self, status: &GroupStatus) -> BTreeMap<MemberId, MemberReport> {
        let reachable = status.members.iter().filter(|m| m.id != status.id && m.healthy != Some(false));
        let asked = reachable.map(async |m| (m.id, self.ask_member(m.id).await));
        join_all(asked).await.into_iter().collect()
    }

    /// Asks a member's replica. Only an intact replica reports its applied entry, so the member's status stands in for
    /// any other.
    async fn ask_member(&self, id: MemberId) -> MemberReport {
        let replica = match self.backend.local().main() {
            Some(shard) => shard.group().ask_replica(id).await,
            None => ReplicaReport::Unknown,
        };

        let applied = match replica {
            ReplicaReport::Applied(index) => Some(index),
            ReplicaReport::Silent => None,
            _ => self.ask(id, &Request::Status, STATUS_TIMEOUT).await.ok().and_then(|view| view["applied"].as_u64()),
        };
        MemberReport { applied, lacks_data: replica == ReplicaReport::NoData }
    }

    pub(super) async fn add(&self, new: NewMember) -> Result<AddedView, ApiError> {
        let add = &new.base;
        for (what, address) in [("peer", &add.peer), ("client", &add.client), ("admin", &add.admin)] {
            check_address(what, address)?;
        }
        let _one_at_a_time = self.adding.lock().await;
        let status = self.backend.status().await;
        if status.role != Role::Leader {
            return Err(ApiError::not_leader());
        }
        // A witness may not know the feature level, and leads only until it can hand over.
        if self.backend.local().main().is_some_and(|main| main.group().is_witness()) {
            return Err(ApiError::loading());
        }
        let level = self.backend.local().level();
        if add.level < level {
            return Err(ApiError::new(
                409,
                "too_old",
                format!(
                    "the cluster uses feature level {level}, which needs quorate {}, but the new member supports only \
                     levels up to {}",
                    required_version(level),
                    add.level
                ),
                "nothing was changed: start the new member with the version of quorate that the cluster runs; a manual \
                 request must contain the 'level' of the new member",
            ));
        }
        if new.is_witness && level < REPLICA_ROLES {
            return Err(witness_needs_upgrade());
        }
        if let Some(known) = status.members.iter().find(|m| m.member.peer == add.peer) {
            return self.known_address(known, &status, &new);
        }

        let NewMember { base: add, is_witness } = new;
        let voter = add.role == WantedRole::Voter;
        let member =
            Member { peer: add.peer, client: add.client, admin: add.admin, wants_vote: voter, ..Member::default() };
        let joined = if is_witness {
            let local = self.backend.local();
            let group = local.main().ok_or_else(ApiError::loading)?.group();
            group.add_witness(member, || local.level() <= add.level).await?
        } else {
            self.backend.add_member(member, voter, add.level).await?
        };

        // Every member logs the addition itself.
        tracing::debug!(member = joined.id, voter, "member added on request");
        Ok(AddedView {
            id: joined.id,
            group: joined.cluster.to_string(),
            incarnation: joined.incarnation.to_string(),
            members: joined.members.iter().map(|(id, m)| address_view(*id, m)).collect(),
        })
    }

    /// Handles a new member with a known address. If the known member has never contacted the group, the first response
    /// was lost: return it again. Otherwise that member has lost its disk, including its votes.
    fn known_address(
        &self,
        known: &MemberStatus,
        status: &GroupStatus,
        new: &NewMember,
    ) -> Result<AddedView, ApiError> {
        let add = &new.base;
        let is_witness = self.backend.local().main().is_some_and(|main| main.group().witnesses().contains(&known.id));
        let never_heard = !known.voter && known.matched.unwrap_or(0) == 0 && known.id != status.id;
        let wants_the_same = known.member.wants_vote == (add.role == WantedRole::Voter) && is_witness == new.is_witness;
        if never_heard && wants_the_same && known.member.client == add.client && known.member.admin == add.admin {
            return Ok(AddedView {
                id: known.id,
                group: self.backend.local().group(),
                incarnation: known.member.incarnation.to_string(),
                members: status.members.iter().map(|m| address_view(m.id, &m.member)).collect(),
            });
        }
        Err(ApiError::new(
            409,
            ApiError::ADDRESS_IN_USE,
            format!("member {} already has the peer address {}", known.id, add.peer),
            format!(
                "nothing was changed: give the new member its own 'advertise-peer'. Only if member {0} has lost its disk, remove \
                 it (quorate member remove {0}) and join again under a new id",
                known.id
            ),
        ))
    }

    pub(super) async fn remove(&self, id: MemberId) -> Result<Value, ApiError> {
        let status = self.backend.status().await;
        if status.role != Role::Leader {
            return Err(ApiError::not_leader());
        }
        if let Some(lost) = self.members_here(false).await.lost_majority() {
            return Err(lost.into());
        }
        removal_keeps_quorum(&status, id)?;

        let mut answer = self.answer_to_change(id, false).await;
        let links = self.all_links();
        let of_sites = join_all(Vec::from_iter(links.iter().map(|links| links.warn_of_removal(id)))).await;
        let warnings = Vec::from_iter(
            answer["warning"].as_str().map(str::to_owned).into_iter().chain(of_sites.into_iter().flatten()),
        );
        if !warnings.is_empty() {
            answer["warning"] = warnings.join("; ").into();
        }

        self.backend.remove(id).await?;
        tracing::debug!(member = id, "member removed on request");
        Ok(answer)
    }

    /// The response if a member gains or loses its vote. It warns if the group then depends on one zone.
    pub(super) async fn answer_to_change(&self, id: MemberId, votes: bool) -> Value {
        let mut view = self.members_here(false).await;
        let was_safe = view.zone_warning().is_none();
        view.members.iter_mut().filter(|member| member.id == id).for_each(|member| member.voter = votes);
        match view.zone_warning().filter(|_| was_safe) {
            Some(warning) => json!({ "id": id, "warning": warning }),
            None => json!({ "id": id }),
        }
    }
}

pub(super) fn member_view(member: &MemberStatus, status: &GroupStatus, asked: Option<u64>) -> MemberView {
    let here = member.id == status.id;
    let leads = status.role == Role::Leader;
    let lag = if here && leads { Some(0) } else { member.lag };
    let health = match member.healthy {
        _ if member.trouble == Some(Trouble::LostData) => "lost data",
        healthy if member.trouble == Some(Trouble::NoRoom) && (here || healthy != Some(false)) => "disk full",
        healthy if member.trouble == Some(Trouble::DiskHangs) && (here || healthy != Some(false)) => DISK_HANGS,
        _ if here && status.removed => "removed",
        _ if here => "ok",
        Some(false) => "unreachable",
        Some(true) if member.snapshot.is_some() || lag.is_some_and(|lag| lag > LAGGING_ENTRIES) => "lagging",
        Some(true) => "ok",
        None => "unknown",
    };
    MemberView {
        id: member.id,
        role: member.role.as_str().to_owned(),
        voter: member.voter && !(here && status.removed),
        peer: member.member.peer.clone(),
        client: member.member.client.clone(),
        admin: member.member.admin.clone(),
        applied: if here { Some(status.applied.unwrap_or(0)) } else { asked },
        matched: if here && leads { status.last_log } else { member.matched },
        lag,
        health: health.to_owned(),
        clock_skew_ms: member.clock_skew_ms,
        encrypted: member.encrypted,
        zone: None,
        maxmemory: None,
        progress: member.snapshot.map(Into::into),
    }
}

/// Rejects a removal that would leave the group without a reachable majority.
fn removal_keeps_quorum(status: &GroupStatus, id: MemberId) -> Result<(), ApiError> {
    let Some(member) = status.members.iter().find(|m| m.id == id) else {
        return Err(ChangeError::NoSuchMember(id).into());
    };
    if !member.voter {
        return Ok(());
    }
    let rest: Vec<&MemberStatus> = status.members.iter().filter(|m| m.voter && m.id != id).collect();
    if rest.is_empty() {
        return Err(ApiError::new(
            409,
            "would_lose_quorum",
            format!("member {id} is the only voter"),
            "add another voter first, or stop the process to end the cluster",
        ));
    }
    let alive = rest.iter().filter(|m| m.id == status.id || m.healthy != Some(false)).count();
    let needed = rest.len() / 2 + 1;
    if alive < needed {
        return Err(ApiError::new(
            409,
            "would_lose_quorum",
            format!(
                "only {alive} of the {} remaining voters would be reachable, and a majority needs {needed}",
                rest.len()
            ),
            "nothing was changed: restart the unreachable members first, or remove one of them instead",
        ));
    }
    Ok(())
}

fn check_address(what: &str, address: &str) -> Result<(), ApiError> {
    let bad = |why: &str| {
        Err(ApiError::bad_request(
            format!("the {what} address {address:?} {why}"),
            "pass HOST:PORT at which clients and other members can reach the new member",
        ))
    };
    let Some((host, port)) = address.rsplit_once(':') else {
        return bad("has no port");
    };
    if port.parse::<u16>().map_or(true, |port| port == 0) {
        return bad("has no usable port");
    }
    if host.is_empty()
        || host.len() > 255
        || !host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:[]%".contains(&b))
    {
        return bad("has no usable host");
    }
    if matches!(host, "0.0.0.0" | "::" | "[::]") {
        return bad("is a wildcard address");
    }
    Ok(())
}
