//! What all steps of a hook share: the release as the chart describes it, and its objects in Kubernetes.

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
}

impl Plan {
    pub(super) fn of_pod() -> anyhow::Result<Self> {
        let text =
            std::env::var(PLAN).with_context(|| format!("this command needs the variable {PLAN} of the chart"))?;
        serde_json::from_str(&text).with_context(|| format!("cannot read {PLAN}: use the chart of this version"))
    }
}

pub(super) struct Hook {
    /// The name of the StatefulSet.
    pub(super) name: String,
    pub(super) api: Api,
    pub(super) members: Members,
    pub(super) allow_downtime: bool,
}

impl Hook {
    /// The number of members that the operation wants.
    pub(super) fn wanted(&self) -> usize {
        self.members.urls().len()
    }

    pub(super) fn stateful_set(&self) -> anyhow::Result<Option<StatefulSet>> {
        Ok(self.api.get(&format!("statefulsets/{}", self.name))?.map(StatefulSet))
    }

    /// Succeeds once the manifests of this operation are applied. Argo CD starts the hook while it applies them.
    pub(super) fn check_applied(&self, plan: &Plan) -> anyhow::Result<()> {
        let is_applied = self.stateful_set()?.is_some_and(|set| set.annotation(FINGERPRINT) == Some(&plan.fingerprint));
        ensure!(is_applied, "the StatefulSet does not have the values of this operation");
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
        let list = self.api.get(&format!("persistentvolumeclaims?labelSelector=app%3D{set}"))?;
        Ok(VolumeClaim::all_in(&list.unwrap_or_default(), set))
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
