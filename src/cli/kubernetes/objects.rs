//! The parts of Kubernetes' objects that the hooks read.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// The annotation of a claim whose member an operation has begun to remove.
pub(super) const LEAVING: &str = "quorate/leaving";

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn is_being_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// In UTC and in one format, so the texts sort like the times.
fn creation_time(object: &Value) -> &str {
    object["metadata"]["creationTimestamp"].as_str().unwrap_or_default()
}

pub(super) struct StatefulSet(pub(super) Value);

impl StatefulSet {
    pub(super) fn replicas(&self) -> usize {
        self.0["spec"]["replicas"].as_u64().unwrap_or(0) as usize
    }

    /// The label that the pods of all StatefulSets of a release share.
    pub(super) fn app(&self) -> Option<&str> {
        self.0["spec"]["selector"]["matchLabels"]["app"].as_str()
    }

    pub(super) fn has_ready_pods(&self) -> bool {
        self.0["status"]["readyReplicas"].as_u64().unwrap_or(0) > 0
    }

    /// Whether the status describes the present specification.
    pub(super) fn is_observed(&self) -> bool {
        self.0["status"]["observedGeneration"] == self.0["metadata"]["generation"]
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.0["metadata"]["annotations"][name].as_str()
    }

    /// The arguments of a container, or of an init container. Empty if the pods lack it.
    pub(super) fn arguments(&self, container: &str) -> Vec<String> {
        let pod = &self.0["spec"]["template"]["spec"];
        let found = items(&pod["containers"]).chain(items(&pod["initContainers"])).find(|one| one["name"] == container);
        let arguments = found.into_iter().flat_map(|container| items(&container["args"]));
        arguments.filter_map(Value::as_str).map(str::to_owned).collect()
    }
}

/// A pod of the StatefulSet.
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) object: Value,
}

impl Pod {
    pub(super) fn is_being_deleted(&self) -> bool {
        is_being_deleted(&self.object)
    }

    /// Whether the Service for clients selects it even if the release has a witness.
    pub(super) fn has_data_label(&self) -> bool {
        !self.object["metadata"]["labels"]["quorate/data"].is_null()
    }

    pub(super) fn is_scheduled(&self) -> bool {
        self.object["spec"]["nodeName"].is_string()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready["status"] == "True")
    }

    pub(super) fn is_outdated(&self, set: &StatefulSet) -> bool {
        self.object["metadata"]["labels"]["controller-revision-hash"] != set.0["status"]["updateRevision"]
    }

    pub(super) fn grace_period_seconds(&self) -> u64 {
        self.object["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or(0)
    }

    /// Why Kubernetes cannot run the pod, or the last line that a failed container has logged.
    pub(super) fn trouble(&self) -> Option<&str> {
        let status = &self.object["status"];
        let containers = items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
        let mut messages = containers.filter(|container| container["ready"] != true).flat_map(|container| {
            let states = [("state", "terminated"), ("lastState", "terminated"), ("state", "waiting")];
            states.map(|(time, state)| &container[time][state]["message"])
        });
        let unscheduled = || self.condition("PodScheduled")?["message"].as_str();
        messages.find_map(Value::as_str).or_else(unscheduled)?.trim_end().lines().last()
    }

    fn condition(&self, kind: &str) -> Option<&Value> {
        items(&self.object["status"]["conditions"]).find(|condition| condition["type"] == kind)
    }
}

/// The PersistentVolumeClaim of a pod. The pod need not exist.
pub(super) struct VolumeClaim {
    pub(super) name: String,
    pub(super) pod: String,
    /// The number at the end of the pod's name.
    pub(super) ordinal: usize,
    /// The claim has the annotation [`LEAVING`].
    pub(super) is_leaving: bool,
    pub(super) is_being_deleted: bool,
    created: String,
}

impl VolumeClaim {
    /// Whether an earlier release has left the claim.
    pub(super) fn is_older_than(&self, set: &StatefulSet) -> bool {
        self.created.as_str() < creation_time(&set.0)
    }

    /// The claims in a list that belong to this StatefulSet.
    pub(super) fn all_in(list: &Value, set: &str) -> Vec<Self> {
        let prefix = format!("data-{set}-");
        let read = |object: &Value| {
            let name = object["metadata"]["name"].as_str()?;
            let ordinal = name.strip_prefix(&prefix)?.parse().ok()?;
            Some(Self {
                name: name.to_owned(),
                pod: format!("{set}-{ordinal}"),
                ordinal,
                is_leaving: !object["metadata"]["annotations"][LEAVING].is_null(),
                is_being_deleted: is_being_deleted(object),
                created: creation_time(object).to_owned(),
            })
        };
        items(&list["items"]).filter_map(read).collect()
    }
}

/// The ConfigMap in which the hooks keep what they know about the cluster. It exists once a hook has seen a leader, and
/// Kubernetes deletes it with the StatefulSet.
///
/// Its key `group` gives the pods their `expected-group`. The other keys hold JSON, and the hooks of 0.5.0 do not write
/// them.
pub(super) struct Record(pub(super) Value);

impl Record {
    /// The `backups.restore` with which the cluster was created.
    pub(super) const RESTORE: &str = "restore";
    /// The member whose permit a hook has to release.
    pub(super) const PERMIT: &str = "permit";
    /// The replicated settings that the hooks have applied.
    pub(super) const SETTINGS: &str = "settings";
    /// Whether the cluster gets the replicated settings that the chart chooses by default.
    pub(super) const TAKES_DEFAULTS: &str = "takes-defaults";

    pub(super) fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(self.0["data"][key].as_str()?).ok()
    }

    /// False after the StatefulSet was deleted with `--cascade=orphan`.
    pub(super) fn has_owner(&self) -> bool {
        items(&self.0["metadata"]["ownerReferences"]).next().is_some()
    }
}
