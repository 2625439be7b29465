//! Grants one member at a time the *stop permit*, so that rolling restarts cost no shard its majority.
//!
//! The catalog has the permit, so it outlasts the leader. A permit stops nothing, and a member can stop without one.

use bytes::Bytes;
use quorate_keyspace::level;
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId};
use quorate_shard::backup::utc;
use quorate_shard::catalog::{StopPermit, TenantRecord};
use serde_json::{Value, json};

use crate::api::{ApiError, PermitOptions};
use crate::cluster::Cluster;
use crate::shards::Quorum;

const LONGEST_SECONDS: u64 = 7 * 24 * 3600;

impl Quorum {
    /// Why the shard needs a member, if it does.
    fn needs(&self, id: MemberId, options: PermitOptions) -> Option<String> {
        let Self { shard, voters, sound, damaged, .. } = self;
        // A replica without data takes only its vote away, and its restart with more memory may be the repair.
        let voting_only: &[MemberId] = if damaged.contains(&id) { damaged } else { &[] };
        let stand_ins: Vec<&MemberId> = sound.iter().chain(voting_only).filter(|other| **other != id).collect();
        if !voters.contains(&id) || stand_ins.len() > voters.len() / 2 {
            return None;
        }

        match voters.iter().find(|other| **other != id && !stand_ins.contains(other)) {
            None if options.allow_downtime => None,
            _ if sound.is_empty() => Some(format!("{shard} has no leader, or its replicas are changing")),
            Some(other) if damaged.contains(other) => {
                Some(format!("{shard} needs its data, because the replica on member {other} is damaged or unloaded"))
            }
            Some(other) => Some(format!("{shard} needs it for a majority, because member {other} is not ready")),
            None => Some(format!("{shard} has fewer than three replicas; --allow-downtime accepts that it stops")),
        }
    }

    /// Why the shard needs a member's complete indexes, if it does. Otherwise a rolling restart could leave no replica
    /// that has them.
    fn needs_indexes_of(&self, id: MemberId) -> Option<String> {
        let has_indexes = self.sound.contains(&id) && !self.indexing.contains(&id);
        let other = self.indexing.first().filter(|_| has_indexes)?;
        Some(format!("member {other} is still building the search indexes of {}", self.shard))
    }
}

impl Cluster {
    /// Grants or extends the stop permit of a member. Leader only.
    pub(crate) async fn grant_stop_permit(&self, id: MemberId, options: PermitOptions) -> Result<Value, ApiError> {
        let meta = self.meta()?;
        if !(1..=LONGEST_SECONDS).contains(&options.seconds) {
            return Err(ApiError::bad_request("a permit lasts between a second and a week", "nothing was changed"));
        }
        if self.level()? < level::STOP_PERMITS {
            let message =
                format!("permits need version {} on all members", level::required_version(level::STOP_PERMITS));
            return Err(ApiError::new(409, "too_old", message, "until then, wait for /readyz after each restart"));
        }
        meta.group().members().iter().find(|(member, ..)| *member == id).ok_or(ChangeError::NoSuchMember(id))?;

        let survey = self.survey().await?;
        let of_other = survey.default.stop_permit.filter(|held| held.member != id && held.until_ms > survey.now_ms);
        let taken = of_other.map(|held| format!("member {} has the permit until {}", held.member, utc(held.until_ms)));
        // A shard without a leader may wait for the restart of a member that is down.
        let is_down = survey.silent.contains(&id) && meta.group().connected_run(id).is_none();
        let mut quorums = survey.quorums().filter(|quorum| !(is_down && quorum.sound.is_empty()));
        let why_needed = |quorum: Quorum| quorum.needs(id, options).or_else(|| quorum.needs_indexes_of(id));
        if let Some(why) = taken.or_else(|| quorums.find_map(why_needed)) {
            let message = format!("member {id} must not stop now: {why}");
            return Err(ApiError::new(409, ApiError::NO_PERMIT, message, "nothing was changed: try again later"));
        }

        let permit = StopPermit { member: id, until_ms: survey.now_ms + options.seconds * 1000 };
        self.change_catalog(|catalog, voters| {
            let is_current = catalog.version == survey.catalog.version && voters.iter().eq(survey.hosts.keys());
            is_current.then(|| with_stop_permit(catalog, survey.meta, Some(permit))).ok_or(ChangeError::Busy.into())
        })
        .await?;
        tracing::info!(member = id, options.seconds, "granted the permit to stop");
        Ok(json!({ "id": id, "until_ms": permit.until_ms }))
    }

    /// Ends the stop permit of a member, if it has one. Leader only.
    pub(crate) async fn release_stop_permit(&self, id: MemberId) -> Result<Value, ApiError> {
        let meta = self.meta()?.group().id();
        let of_other =
            |catalog: &Catalog| TenantRecord::of_default(catalog).stop_permit.filter(|held| held.member != id);
        self.change_catalog(|catalog, _| Ok(with_stop_permit(catalog, meta, of_other(catalog)))).await?;
        Ok(json!({ "id": id }))
    }
}

fn with_stop_permit(catalog: &Catalog, meta: GroupId, stop_permit: Option<StopPermit>) -> CatalogChange {
    let record = TenantRecord { stop_permit, ..TenantRecord::of_default(catalog) };
    // Without a record, the placer can sleep.
    let is_plain = record == TenantRecord::of_default(&Catalog::default());
    CatalogChange::Update(meta, if is_plain { Bytes::new() } else { record.encode() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_with_complete_indexes_waits_for_those_of_another() {
        let quorum = Quorum {
            shard: "shop".into(),
            voters: vec![1, 2, 3],
            sound: vec![1, 2],
            damaged: Vec::new(),
            indexing: vec![2],
        };
        assert_eq!(quorum.needs_indexes_of(1).unwrap(), "member 2 is still building the search indexes of shop");
        assert_eq!([2, 3, 4].map(|id| quorum.needs_indexes_of(id)), [None, None, None]);
        assert_eq!(Quorum { indexing: Vec::new(), ..quorum }.needs_indexes_of(1), None);
    }
}
