//! What all steps of a hook share: the release as the chart describes it, and its objects in Kubernetes.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::Api;
use super::members::{Members, PodState};
use super::objects::{Pod, Record, StatefulSet, VolumeClaim};

/// The variable that holds the [`Plan`].
const PLAN: &str = "QUORATE_PLAN";
/// The annotation of the StatefulSet that identifies the values from which it was rendered.
const FINGERPRINT: &str = "quorate/fingerprint";

/// The release that an operation wants. `templates/hooks.yaml` writes it. Fields of a later chart are ignored.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    fingerprint: String,
    /// The flags of `quorate serve`.
    pub(super) flags: Vec<String>,
    /// The settings among the flags that the chart has chosen, and not the operator.
    pub(super) defaults: Vec<String>,
    /// The value `backups.restore`.
    pub(super) restore: Vec<String>,
    pub(super) generates_secret: bool,
    /// The name that the chart of 0.5.0 gave to the objects, if it was another one.
    pub(super) former_name: Option<String>,
    /// The objects that Kubernetes must accept.
    pub(super) manifests: Vec<Value>,
    /// The wanted number of pods for each role that has a StatefulSet of its own, also if that is 0. Charts before
    /// 0.7.0 have no such role.
    #[serde(default)]
    pub(super) roles: BTreeMap<String, usize>,
}

impl Plan {
    pub(super) fn of_pod() -> anyhow::Result<Self> {
        let text =
            std::env::var(PLAN).with_context(|| format!("this command needs the variable {PLAN} of the chart"))?;
        serde_json::from_str(&text).with_context(|| format!("cannot read {PLAN}: use the chart of this version"))
    }
}

/// A StatefulSet of the release, which need not exist.
#[derive(Clone)]
pub(super) struct PodSet {
    pub(super) name: String,
    /// The number of pods that the operation wants.
    pub(super) wanted: usize,
}

impl PodSet {
    pub(super) fn pod_name(&self, ordinal: usize) -> String {
        format!("{}-{ordinal}", self.name)
    }
}

pub(super) struct Hook {
    /// The name of the StatefulSet of the voters with data.
    pub(super) name: String,
    /// The StatefulSets of the witness and of the learners.
    pub(super) roles: Vec<PodSet>,
    pub(super) api: Api,
    pub(super) members: Members,
    pub(super) allow_downtime: bool,
}

/// See [`Hook::leaving_claims`].
#[derive(Default)]
pub(super) struct LeavingClaims {
    pub(super) wanted: Vec<VolumeClaim>,
    pub(super) surplus: Vec<VolumeClaim>,
}

impl Hook {
    pub(super) fn with_roles(self, plan: &Plan) -> Self {
        let set_of =
            |(role, wanted): (&String, &usize)| PodSet { name: format!("{}-{role}", self.name), wanted: *wanted };
        Self { roles: plan.roles.iter().map(set_of).collect(), ..self }
    }

    /// All StatefulSets. That of the voters comes last, because a witness must leave before its second copy.
    pub(super) fn pod_sets(&self) -> Vec<PodSet> {
        let voters = PodSet { name: self.name.clone(), wanted: self.wanted() };
        self.roles.iter().cloned().chain([voters]).collect()
    }

    /// The number of voters with data that the operation wants.
    pub(super) fn wanted(&self) -> usize {
        self.members.urls().len()
    }

    pub(super) fn stateful_set(&self) -> anyhow::Result<Option<StatefulSet>> {
        Ok(self.api.get(&format!("statefulsets/{}", self.name))?.map(StatefulSet))
    }

    /// `None` also if the name belongs to another release, whose pods and volumes no hook may touch.
    pub(super) fn stateful_set_of(&self, pods: &PodSet) -> anyhow::Result<Option<StatefulSet>> {
        let found = self.api.get(&format!("statefulsets/{}", pods.name))?.map(StatefulSet);
        Ok(found.filter(|set| set.app() == Some(&self.name)))
    }

    /// Succeeds once the manifests of this operation are applied. Argo CD starts the hook while it applies them.
    pub(super) fn check_applied(&self, plan: &Plan) -> anyhow::Result<()> {
        for pods in self.pod_sets().iter().filter(|pods| pods.wanted > 0) {
            let set = self.stateful_set_of(pods)?;
            let is_applied = set.is_some_and(|set| set.annotation(FINGERPRINT) == Some(&plan.fingerprint));
            ensure!(is_applied, "the StatefulSet does not have the values of this operation");
        }
        Ok(())
    }

    pub(super) fn pod(&self, name: &str) -> anyhow::Result<Option<Pod>> {
        Ok(self.api.get(&format!("pods/{name}"))?.map(|object| Pod { name: name.to_owned(), object }))
    }

    pub(super) fn evict(&self, pod: &Pod) -> anyhow::Result<()> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": pod.name },
            "deleteOptions": { "preconditions": { "uid": pod.object["metadata"]["uid"] } },
        });
        self.api.create(&format!("pods/{}/eviction", pod.name), &eviction)?;
        println!("evicted {}", pod.name);
        Ok(())
    }

    pub(super) fn claims(&self) -> anyhow::Result<Vec<VolumeClaim>> {
        self.claims_of(&self.name)
    }

    pub(super) fn claims_of(&self, set: &str) -> anyhow::Result<Vec<VolumeClaim>> {
        Ok(VolumeClaim::all_in(&self.claim_list(set)?, set))
    }

    /// The marked claims of all StatefulSets: those whose pods the operation wants, and the others.
    pub(super) fn leaving_claims(&self) -> anyhow::Result<LeavingClaims> {
        let list = self.claim_list(&self.name)?;
        let mut claims = LeavingClaims::default();
        for pods in self.pod_sets() {
            for claim in VolumeClaim::all_in(&list, &pods.name).into_iter().filter(|claim| claim.is_leaving) {
                if claim.ordinal < pods.wanted { claims.wanted.push(claim) } else { claims.surplus.push(claim) }
            }
        }
        Ok(claims)
    }

    fn claim_list(&self, app: &str) -> anyhow::Result<Value> {
        Ok(self.api.get(&format!("persistentvolumeclaims?labelSelector=app%3D{app}"))?.unwrap_or_default())
    }

    /// Whether the pods are known to have formed a cluster.
    pub(super) fn has_cluster(&self) -> anyhow::Result<bool> {
        Ok(self.record()?.is_some()
            || self.members.states().any(|state| matches!(state, PodState::Member | PodState::Locked)))
    }

    pub(super) fn record(&self) -> anyhow::Result<Option<Record>> {
        Ok(self.api.get(&format!("configmaps/{}-group", self.name))?.map(Record))
    }

    /// Leaves an existing record as it is.
    pub(super) fn create_record(&self, set: &StatefulSet, data: &Value) -> anyhow::Result<()> {
        let metadata = json!({ "name": format!("{}-group", self.name), "ownerReferences": [self.as_owner(set)] });
        if self.api.create("configmaps", &json!({ "metadata": metadata, "data": data }))?.is_some() {
            println!("recorded the cluster");
        }
        Ok(())
    }

    /// Otherwise the record of an orphaned cluster would outlive the release.
    pub(super) fn adopt_record(&self, set: &StatefulSet) -> anyhow::Result<()> {
        let patch = json!({ "metadata": { "ownerReferences": [self.as_owner(set)] } });
        self.api.patch(&format!("configmaps/{}-group", self.name), &patch).map(drop)
    }

    fn as_owner(&self, set: &StatefulSet) -> Value {
        json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": self.name, "uid": set.0["metadata"]["uid"] })
    }

    pub(super) fn write_record(&self, key: &str, value: &impl Serialize) -> anyhow::Result<()> {
        let patch = json!({ "data": { key: serde_json::to_string(value)? } });
        let path = format!("configmaps/{}-group", self.name);
        self.api.patch(&path, &patch)?.map(drop).with_context(|| format!("{path} was deleted"))
    }
}
