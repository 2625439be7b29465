//! Removes members, and deletes their volumes.
//!
//! `prepare` marks the claim of each surplus pod, and then drains and removes its member. The operation may fail at any
//! point after that, so `finish` decides from the marks:
//!
//! | a marked claim | its pod is wanted | its pod is not wanted |
//! |---|---|---|
//! | has a member | end the drain, and remove the mark | drain and remove the member |
//! | has no member | delete claim and pod, so that a new member joins | delete the claim, as the last step |

use std::time::Duration;

use anyhow::{bail, ensure};
use quorate_cluster::api::{MembersView, NO_DATA};
use serde_json::{Value, json};

use super::hook::Hook;
use super::members::Cluster;
use super::objects::{LEAVING, StatefulSet, VolumeClaim};
use super::steps::Rejection;
use crate::cli::http::Problem;
use crate::cli::shard::follow_drain;

/// How long one attempt follows a drain.
const DRAIN_ATTEMPT: Duration = Duration::from_secs(10);

/// The pods that the StatefulSets have, and the operation does not want.
pub(super) fn surplus_pods(hook: &Hook) -> anyhow::Result<Vec<String>> {
    let mut surplus = Vec::new();
    for pods in hook.pod_sets() {
        let replicas = hook.stateful_set_of(&pods)?.map_or(0, |set| set.replicas());
        surplus.extend((pods.wanted..replicas).map(|ordinal| pods.pod_name(ordinal)));
    }
    Ok(surplus)
}

/// Whether the wanted pods are a majority, even if all surplus ones vote.
pub(super) fn keeps_majority(hook: &Hook, set: &StatefulSet) -> bool {
    hook.wanted() > set.replicas() / 2
}

/// Whether the surplus members must leave before the manifests stop their pods. Otherwise `finish` removes them.
pub(super) fn must_leave_first(hook: &Hook) -> anyhow::Result<bool> {
    // A cluster without a leader may need the manifests to get one, as in the rollback of a failed growth.
    let can_wait = hook.stateful_set()?.is_some_and(|set| !set.has_ready_pods() && keeps_majority(hook, &set));
    Ok(!can_wait && hook.has_cluster()?)
}

pub(super) fn mark_volumes(hook: &Hook, pods: &[String]) -> anyhow::Result<()> {
    for pod in pods {
        set_mark(hook, pod, json!("true"))?;
        println!("marked the volume of {pod}");
    }
    Ok(())
}

fn remove_mark(hook: &Hook, pod: &str) -> anyhow::Result<()> {
    set_mark(hook, pod, Value::Null)
}

fn set_mark(hook: &Hook, pod: &str, mark: Value) -> anyhow::Result<()> {
    let patch = json!({ "metadata": { "annotations": { LEAVING: mark } } });
    hook.api.patch(&format!("persistentvolumeclaims/data-{pod}"), &patch).map(drop)
}

/// Drains and removes the members of pods with marked volumes. If the cluster cannot spare them, they lose their marks.
pub(super) fn remove_members(hook: &Hook, pods: &[String]) -> anyhow::Result<()> {
    let result = drain_and_remove(hook, pods);
    if result.as_ref().is_err_and(anyhow::Error::is::<Rejection>) {
        let cluster = hook.members.cluster()?;
        let mut staying = pods.iter().filter(|pod| cluster.member_in(pod).is_some());
        staying.try_for_each(|pod| remove_mark(hook, pod))?;
    }
    result
}

pub(super) fn drain_and_remove(hook: &Hook, pods: &[String]) -> anyhow::Result<()> {
    let cluster = hook.members.cluster()?;
    let mut leaving: Vec<u64> = pods.iter().filter_map(|pod| cluster.member_in(pod)).collect();
    check_data_stays(&cluster.view, &leaving)?;

    // The cluster may be able to spare a healthy member only after the others have left.
    leaving.sort_by_key(|id| cluster.view.members.iter().any(|member| member.id == *id && member.health == "ok"));

    // All drain first, so that no replica moves twice.
    for id in &leaving {
        match cluster.client.post(&drain_path(*id), &json!({})) {
            Ok(_) => println!("draining member {id}"),
            Err(Problem::Refused(error)) if error.code == "too_few_members" => {
                leaving.iter().try_for_each(|id| cluster.client.delete(&drain_path(*id)).map(drop))?;
                bail!(Rejection(format!(
                    "{error}; no member was removed. Raise 'members', or first lower the replicas with 'quorate tenant set'"
                )));
            }
            Err(problem) => return Err(problem.into()),
        }
    }
    for id in &leaving {
        follow_drain(&cluster.client, *id, DRAIN_ATTEMPT)?;
    }

    for id in &leaving {
        cluster.client.delete(&format!("/v1/members/{id}"))?;
        println!("removed member {id}");
    }
    Ok(())
}

/// Waits for repairs before any member leaves. The cluster would let a stopped pod go, although its volume may have the
/// data.
fn check_data_stays(view: &MembersView, leaving: &[u64]) -> anyhow::Result<()> {
    let staying = || view.members.iter().filter(|member| member.voter && !leaving.contains(&member.id));
    let lacking: Vec<String> =
        staying().filter(|member| member.health == NO_DATA).map(|member| member.id.to_string()).collect();

    let voters = staying().count();
    ensure!(
        leaving.is_empty() || lacking.is_empty() || voters - lacking.len() > voters / 2,
        "too few of the remaining members have the data (damaged or unloaded: {}); see 'quorate status'",
        lacking.join(", ")
    );
    Ok(())
}

fn drain_path(member: u64) -> String {
    format!("/v1/members/{member}/drain")
}

/// Undoes an unfinished shrink for the pods that are wanted again.
pub(super) fn take_back(hook: &Hook, cluster: &Cluster) -> anyhow::Result<()> {
    let mut replaced = None;
    for claim in hook.leaving_claims()?.wanted {
        if let Some(id) = cluster.member_in(&claim.pod) {
            cluster.client.delete(&drain_path(id))?;
            remove_mark(hook, &claim.pod)?;
            println!("member {id} stays");
        } else {
            replace_volume(hook, &claim)?;
            replaced = Some(claim.pod);
        }
    }

    match replaced {
        Some(pod) => bail!("the volume of {pod} is being replaced"),
        None => Ok(()),
    }
}

/// A pod with the data of a removed member cannot join.
fn replace_volume(hook: &Hook, claim: &VolumeClaim) -> anyhow::Result<()> {
    if !claim.is_being_deleted {
        delete_volume(hook, &claim.pod)?;
    }

    // Kubernetes keeps the claim until its pod has ended. The next pod is scheduled only once it has a new claim.
    let holder = hook.pod(&claim.pod)?.filter(|pod| pod.is_scheduled() && !pod.is_being_deleted());
    holder.map_or(Ok(()), |pod| hook.evict(&pod))
}

pub(super) fn delete_surplus_volumes(hook: &Hook) -> anyhow::Result<()> {
    let claims = hook.leaving_claims()?.surplus.into_iter().filter(|claim| !claim.is_being_deleted);
    let pods: Vec<String> = claims.map(|claim| claim.pod).collect();
    if pods.is_empty() {
        return Ok(());
    }

    // `prepare` may have found no leader, or a pod may have joined since.
    drain_and_remove(hook, &pods)?;
    pods.iter().try_for_each(|pod| delete_volume(hook, pod))
}

pub(super) fn delete_volume(hook: &Hook, pod: &str) -> anyhow::Result<()> {
    hook.api.delete(&format!("persistentvolumeclaims/data-{pod}"))?;
    println!("deleted the volume of {pod}");
    Ok(())
}
