//! Grants one member at a time the *stop permit*, so that rolling restarts cost no shard its majority.
//!
//! The catalog has the permit, so it outlasts the leader. A permit stops nothing, and a member can stop without one.

use bytes::Bytes;
use quorate_keyspace::level;
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId};
use quorate_shard::backup::utc;
use quorate_shard::catalog::{RecordExtension, StopPermit, TenantRecord};
use serde_json::{Value, json};

use crate::api::{ApiError, PermitOptions};
use crate::cluster::Cluster;
use crate::errors::UNCHANGED;
use crate::placer::is_damaged;
use crate::survey::Survey;

const MAX_PERMIT_SECONDS: u64 = 7 * 24 * 3600;

impl Cluster {
    /// Grants or extends the stop permit of a member. Leader only.
    pub(crate) async fn grant_stop_permit(&self, id: MemberId, options: PermitOptions) -> Result<Value, ApiError> {
        let meta = self.meta()?.group();
        self.check_permit_request(id, options)?;

        let survey = self.survey().await?;
        let is_down = survey.silent.contains(&id) && meta.connected_run(id).is_none();
        let mut quorums = survey.all_records().map(|(group, record)| Quorum::of(&survey, group, record));
        let why_needed = |quorum: Quorum| {
            // A shard without a leader may be waiting for the restart of this very member.
            if is_down && quorum.sound.is_empty() {
                return None;
            }
            let needs_replica = quorum.needs_vote_of(id, options).or_else(|| quorum.needs_data_of(id, options));
            needs_replica.or_else(|| quorum.needs_indexes_of(id))
        };
        if let Some(why) = permit_of_other(&survey, id).or_else(|| quorums.find_map(why_needed)) {
            let message = format!("member {id} must not stop now: {why}");
            return Err(ApiError::new(409, ApiError::NO_PERMIT, message, "nothing was changed: try again later"));
        }

        let permit = StopPermit { member: id, until_ms: survey.now_ms + options.seconds * 1000 };
        self.change_catalog(|catalog, voters| {
            let is_survey_current = catalog.version == survey.catalog.version && voters == survey.voters();
            if !is_survey_current {
                return Err(ChangeError::Busy.into());
            }
            Ok(with_stop_permit(catalog, survey.meta, Some(permit)))
        })
        .await?;

        tracing::info!(member = id, options.seconds, "granted the permit to stop");
        Ok(json!({ "id": id, "until_ms": permit.until_ms }))
    }

    /// Ends the stop permit of a member, if it has one. Leader only.
    pub(crate) async fn release_stop_permit(&self, id: MemberId) -> Result<Value, ApiError> {
        let meta = self.meta()?.group().id();

        self.change_catalog(|catalog, _| {
            let remaining = TenantRecord::of_default(catalog).stop_permit.filter(|held| held.member != id);
            Ok(with_stop_permit(catalog, meta, remaining))
        })
        .await?;
        Ok(json!({ "id": id }))
    }

    /// Makes the checks that need no survey.
    fn check_permit_request(&self, id: MemberId, options: PermitOptions) -> Result<(), ApiError> {
        if !(1..=MAX_PERMIT_SECONDS).contains(&options.seconds) {
            return Err(ApiError::bad_request("a permit lasts between a second and a week", UNCHANGED));
        }
        if self.level()? < level::STOP_PERMITS {
            let message =
                format!("permits need version {} on all members", level::required_version(level::STOP_PERMITS));
            return Err(ApiError::new(409, "too_old", message, "until then, wait for /readyz after each restart"));
        }
        if !self.has_member(id)? {
            return Err(ChangeError::NoSuchMember(id).into());
        }
        Ok(())
    }
}

/// Describes the valid permit of a member other than `id`, if there is one.
fn permit_of_other(survey: &Survey, id: MemberId) -> Option<String> {
    let held = survey.default.stop_permit.filter(|held| held.member != id && held.until_ms > survey.now_ms)?;
    Some(format!("member {} has the permit until {}", held.member, utc(held.until_ms)))
}

/// Returns the change that stores this permit in the record of `default`.
fn with_stop_permit(catalog: &Catalog, meta: GroupId, stop_permit: Option<StopPermit>) -> CatalogChange {
    let record = TenantRecord { stop_permit, ..TenantRecord::of_default(catalog) };

    // Without a record, the placer can sleep.
    let extension = RecordExtension::of(catalog, meta);
    let has_only_defaults =
        record == TenantRecord::of_default(&Catalog::default()) && extension == RecordExtension::default();
    CatalogChange::Update(meta, if has_only_defaults { Bytes::new() } else { extension.encode_with(&record) })
}

/// The voters of one shard, and which of them could stand in for a member that stops.
struct Quorum {
    /// The name of the shard.
    shard: String,
    /// Without a leader, the members that may have a replica.
    voters: Vec<MemberId>,
    /// The voters that have caught up, and can store entries. Empty without a leader, or while the voters change.
    sound: Vec<MemberId>,
    /// The voters that would be sound, but are damaged or unloaded.
    damaged: Vec<MemberId>,
    /// The voters that build a search index.
    indexing: Vec<MemberId>,
    /// The voters that are witnesses.
    witnesses: Vec<MemberId>,
}

impl Quorum {
    fn of(survey: &Survey, group: GroupId, record: &TenantRecord) -> Self {
        let mut quorum = Self {
            shard: record.name.clone(),
            voters: Vec::new(),
            sound: Vec::new(),
            damaged: Vec::new(),
            indexing: Vec::new(),
            witnesses: Vec::new(),
        };

        let Some(leader) = survey.leaders.get(&group).filter(|leader| !leader.report.is_changing) else {
            // The placement is not enough, because any member may hold a replica that is leaving.
            let read_replicas = survey.shards.get(&group).map_or(&[][..], |shard| &shard.read_replicas);
            let may_vote = |id: &MemberId| survey.has_loaded(*id, group) != Some(false) && !read_replicas.contains(id);
            quorum.voters = survey.voters().into_iter().filter(may_vote).collect();
            return quorum;
        };

        for replica in leader.report.replicas.iter().filter(|replica| replica.votes) {
            let id = replica.member;
            quorum.voters.push(id);
            if replica.is_witness {
                quorum.witnesses.push(id);
            }
            if survey.is_indexing(id, group) {
                quorum.indexing.push(id);
            }

            let is_working =
                replica.is_sound && survey.has_loaded(id, group) == Some(true) && survey.hosts[&id].is_up();
            if is_working && is_damaged(&survey.hosts, group, id) {
                quorum.damaged.push(id);
            } else if is_working {
                quorum.sound.push(id);
            }
        }
        quorum
    }

    /// Returns why the shard needs a member for its majority, if it does.
    fn needs_vote_of(&self, id: MemberId, options: PermitOptions) -> Option<String> {
        let Self { shard, voters, sound, damaged, .. } = self;

        // A member whose own replica has no data takes only its vote away, so other such replicas can stand in for it.
        // Its restart with more memory may be the repair.
        let can_stand_in = |other: &MemberId| sound.contains(other) || damaged.contains(&id) && damaged.contains(other);
        let other_voters = || voters.iter().copied().filter(|other| *other != id);
        let keeps_majority = other_voters().filter(can_stand_in).count() > voters.len() / 2;
        if !voters.contains(&id) || keeps_majority {
            return None;
        }

        // If all other voters are ready and still no majority, the shard is too small to survive any stop.
        let unready = other_voters().find(|other| !can_stand_in(other));
        match unready {
            None if options.allow_downtime => None,
            _ if sound.is_empty() => Some(format!("{shard} has no leader, or its replicas are changing")),
            Some(other) if damaged.contains(&other) => {
                Some(format!("{shard} needs its data, because the replica on member {other} is damaged or unloaded"))
            }
            Some(other) => Some(format!("{shard} needs it for a majority, because member {other} is not ready")),
            None => Some(format!("{shard} has fewer than three replicas; --allow-downtime accepts that it stops")),
        }
    }

    /// Returns why the shard needs a member's copy, if it does. Witnesses can be a majority, but serve no client.
    fn needs_data_of(&self, id: MemberId, options: PermitOptions) -> Option<String> {
        let mut sound_copies = self.sound.iter().filter(|other| !self.witnesses.contains(other));
        let is_last_copy = sound_copies.next() == Some(&id) && sound_copies.next().is_none();
        let is_only_copy = self.voters.len() - self.witnesses.len() == 1;

        let accepts_downtime = is_only_copy && options.allow_downtime;
        (is_last_copy && !accepts_downtime).then(|| format!("{} has no other working copy of its data", self.shard))
    }

    /// Returns why the shard needs a member's complete indexes, if it does. Otherwise a rolling restart could leave no
    /// replica that has them.
    fn needs_indexes_of(&self, id: MemberId) -> Option<String> {
        let has_complete_indexes =
            self.sound.contains(&id) && !self.indexing.contains(&id) && !self.witnesses.contains(&id);
        if !has_complete_indexes {
            return None;
        }

        let other = self.indexing.first()?;
        Some(format!("member {other} is still building the search indexes of {}", self.shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witnesses_do_not_stand_in_for_the_last_copy() {
        // A witness moves, and the other copy was removed.
        let quorum = Quorum {
            shard: "shop".into(),
            voters: vec![1, 2, 3],
            sound: vec![1, 2, 3],
            damaged: Vec::new(),
            indexing: Vec::new(),
            witnesses: vec![2, 3],
        };
        let needs = |id| quorum.needs_data_of(id, PermitOptions::default()).is_some();
        assert_eq!([1, 2, 3].map(needs), [true, false, false]);
    }

    #[test]
    fn only_a_member_with_complete_indexes_waits_for_those_of_another() {
        let quorum = Quorum {
            shard: "shop".into(),
            voters: vec![1, 2, 3],
            sound: vec![1, 2],
            damaged: Vec::new(),
            indexing: vec![2],
            witnesses: Vec::new(),
        };
        assert_eq!(quorum.needs_indexes_of(1).unwrap(), "member 2 is still building the search indexes of shop");
        assert_eq!([2, 3, 4].map(|id| quorum.needs_indexes_of(id)), [None, None, None]);
        assert_eq!(Quorum { indexing: Vec::new(), ..quorum }.needs_indexes_of(1), None);
    }
}
