//! Replaces outdated pods, one at a time and each with the cluster's permit.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, bail};
use quorate_cluster::api::{ApiError, PermitOptions};
use serde_json::json;

use super::hook::{Hook, Plan};
use super::members::{Cluster, PodState};
use super::objects::{Pod, Record, StatefulSet};
use super::shrink;
use crate::cli::http::Problem;

/// A permit outlasts the grace period of its pod by this time.
const PERMIT_MARGIN_SECONDS: u64 = 120;

/// The pods that the operation wants.
#[derive(Default)]
struct WantedPods {
    /// The voters with data come first, in their order.
    pods: Vec<Pod>,
    /// The names of those that differ from their StatefulSet.
    outdated: BTreeSet<String>,
}

pub(super) struct Roll<'a> {
    hook: &'a Hook,
    /// `None` under the chart of 0.5.0, whose role can neither read the record nor list claims.
    plan: Option<&'a Plan>,
    /// The member whose permit this hook has to release.
    permit: Option<u64>,
}

impl<'a> Roll<'a> {
    pub(super) fn with_record(hook: &'a Hook, plan: &'a Plan) -> Self {
        Self { hook, plan: Some(plan), permit: None }
    }

    pub(super) fn without_record(hook: &'a Hook) -> Self {
        Self { hook, plan: None, permit: None }
    }

    /// Succeeds once all pods are current and ready.
    pub(super) fn step(&mut self) -> anyhow::Result<()> {
        let set = observed(self.hook.stateful_set()?)?;
        let WantedPods { pods, outdated } = self.wanted_pods()?;

        let cluster = match self.hook.members.cluster() {
            Ok(cluster) => cluster,
            Err(error) if pods.iter().any(Pod::is_ready) => return Err(error),
            Err(error) => {
                self.replace_without_leader(&pods, &outdated)?;
                return Err(pods.iter().find(|pod| pod.trouble().is_some()).map_or(error, not_ready));
            }
        };
        self.sync_record(&set, &cluster)?;
        self.release_permit(&cluster)?;
        if self.plan.is_some() {
            shrink::take_back(self.hook, &cluster)?;
        }

        // A pod that is not ready may need the change. So may one without its data, and the others get no permit before
        // its repair. The leader comes last, so that leadership moves only once.
        let without_data = cluster.members_without_data();
        let rank = |pod: &&Pod| {
            let member = cluster.member_in(&pod.name);
            let has_data = member.is_none_or(|id| !without_data.contains(&id));
            (pod.is_ready(), has_data, member == cluster.view.leader)
        };
        let next = pods.iter().filter(|pod| outdated.contains(&pod.name)).min_by_key(rank);
        let unready = pods.iter().find(|pod| !pod.is_ready());
        match (next, unready) {
            (None, None) => Ok(()),
            (None, Some(unready)) => Err(not_ready(unready)),
            (Some(next), Some(unready)) if next.is_ready() => Err(not_ready(unready)),
            (Some(next), _) => {
                self.take_permit(&cluster, next)?;
                self.hook.evict(next)?;
                bail!("{} is being replaced", next.name)
            }
        }
    }

    fn wanted_pods(&self) -> anyhow::Result<WantedPods> {
        let mut wanted = WantedPods::default();
        for pods in self.hook.pod_sets().iter().rev().filter(|pods| pods.wanted > 0) {
            let set = observed(self.hook.stateful_set_of(pods)?)?;
            for name in (0..pods.wanted).map(|ordinal| pods.pod_name(ordinal)) {
                let pod = self.hook.pod(&name)?.filter(|pod| !pod.is_being_deleted());
                let pod = pod.with_context(|| format!("{name} is being replaced"))?;
                wanted.outdated.extend(pod.is_outdated(&set).then_some(name));
                wanted.pods.push(pod);
            }
        }
        Ok(wanted)
    }

    /// Nobody can grant a permit, and no pod serves, so stopping any number of them does no harm. The change may be
    /// their cure.
    fn replace_without_leader(&self, pods: &[Pod], outdated: &BTreeSet<String>) -> anyhow::Result<()> {
        // Only the voters with data are listed, and only they create a cluster.
        let mut states = self.hook.members.states();
        for pod in pods {
            // The list of members is not part of the pods' template. A process with an old list waits for pods that are
            // gone.
            let has_old_list =
                matches!(states.next(), Some(PodState::Candidate(other)) if !self.hook.members.are_listed_by(&other));
            if has_old_list || outdated.contains(&pod.name) {
                self.hook.evict(pod)?;
            }
        }
        Ok(())
    }

    /// Creates the record, or takes over the permit that an interrupted hook has noted there.
    fn sync_record(&mut self, set: &StatefulSet, cluster: &Cluster) -> anyhow::Result<()> {
        let group = &cluster.view.group;
        let Some(plan) = self.plan else { return self.hook.create_record(set, &json!({ "group": group })) };
        let Some(record) = self.hook.record()? else {
            let restore = serde_json::to_string(&plan.restore)?;
            let data = json!({ "group": group, Record::RESTORE: restore, Record::TAKES_DEFAULTS: "true" });
            return self.hook.create_record(set, &data);
        };

        if !record.has_owner() {
            self.hook.adopt_record(set)?;
        }
        self.permit = self.permit.or(record.get(Record::PERMIT));
        if record.get::<Vec<String>>(Record::RESTORE).is_none() {
            self.hook.write_record(Record::RESTORE, &plan.restore)?;
        }
        Ok(())
    }

    fn take_permit(&mut self, cluster: &Cluster, pod: &Pod) -> anyhow::Result<()> {
        let Some(id) = cluster.member_in(&pod.name) else {
            // A pod that has never joined needs no permit.
            anyhow::ensure!(!pod.is_ready(), "no member has the address of {}", pod.name);
            return Ok(());
        };

        self.note_permit(Some(id))?;
        let seconds = pod.grace_period_seconds() + PERMIT_MARGIN_SECONDS;
        let options = PermitOptions { seconds, allow_downtime: self.hook.allow_downtime };
        let response = cluster.client.post(&format!("/v1/members/{id}/permit"), &options);
        if matches!(&response, Err(Problem::Refused(error)) if error.code == ApiError::NO_PERMIT) {
            // Otherwise a later hook would release a permit that an operator has taken by then.
            self.note_permit(None)?;
        }
        response?;
        println!("member {id} has the permit to stop");
        Ok(())
    }

    /// The member's pod has been replaced by now, or was never evicted.
    fn release_permit(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let Some(id) = self.permit else { return Ok(()) };
        cluster.client.delete(&format!("/v1/members/{id}/permit"))?;
        self.note_permit(None)
    }

    fn note_permit(&mut self, member: Option<u64>) -> anyhow::Result<()> {
        if self.plan.is_some() {
            self.hook.write_record(Record::PERMIT, &member)?;
        }
        self.permit = member;
        Ok(())
    }
}

fn observed(set: Option<StatefulSet>) -> anyhow::Result<StatefulSet> {
    set.filter(StatefulSet::is_observed).context("Kubernetes has not processed the change yet")
}

fn not_ready(pod: &Pod) -> anyhow::Error {
    match pod.trouble() {
        Some(trouble) => anyhow!("{} is not ready: {trouble}", pod.name),
        None => anyhow!("{} is not ready", pod.name),
    }
}
