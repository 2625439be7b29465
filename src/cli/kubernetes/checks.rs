//! The reasons to reject an operation. These checks change nothing.

use anyhow::{bail, ensure};

use super::api::Verdict;
use super::hook::{Hook, Plan};
use super::members::PodState;
use super::objects::{Record, StatefulSet, VolumeClaim};
use super::settings::{self, flag_value};
use super::shrink;
use super::steps::Rejection;

/// The names of the members' container, and of the init container that restores a backup.
const MEMBER: &str = "quorate";
const RESTORE: &str = "restore";

fn reject(problem: &str, advice: &str) -> anyhow::Result<()> {
    bail!(Rejection(format!("{problem}; nothing was changed. {advice}")))
}

pub(super) fn all(hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    if let Err(problem) = settings::validate(hook, plan) {
        return reject(&format!("the members could not start: {problem}"), "Correct the value 'settings'");
    }
    check_address_family(plan)?;

    let record = hook.record()?;
    let Some(set) = hook.stateful_set()? else { return check_installation(hook, plan, record.as_ref()) };

    check_changed_restore(hook, plan, &set, record.as_ref())?;
    if record.is_some() {
        check_databases(plan, &set)?;
    }
    if hook.wanted() < set.replicas() {
        check_shrink(hook, &set)?;
    }
    if set.has_ready_pods() {
        check_access(hook, plan, &set)?;
        check_new_witness(hook, plan)?;
    }
    check_manifests(hook, plan)
}

/// The kubelet probes a pod at its first address, which has the same family for a hook as for a member.
fn check_address_family(plan: &Plan) -> anyhow::Result<()> {
    let Ok(address) = std::env::var("POD_IP") else { return Ok(()) };
    let listens_on_ipv6 = flag_value(&plan.flags, "admin").is_some_and(|admin| admin.starts_with('['));
    if address.contains(':') == listens_on_ipv6 {
        return Ok(());
    }
    reject(
        &format!("pods have addresses like {address}, on which the members would not listen"),
        &format!("Set ipv6={}", !listens_on_ipv6),
    )
}

/// Checks what an earlier release of the same name has left.
fn check_installation(hook: &Hook, plan: &Plan, record: Option<&Record>) -> anyhow::Result<()> {
    // New pods would expect the earlier cluster, or attach a volume that is about to go.
    ensure!(!record.is_some_and(Record::has_owner), "Kubernetes is still deleting the earlier release");
    let claims = hook.claims()?;
    if let Some(claim) = claims.iter().find(|claim| claim.is_being_deleted) {
        bail!("Kubernetes is still deleting the claim {}", claim.name);
    }

    if claims.is_empty() {
        check_former_name(hook, plan)?;
    }

    let has_cluster = !claims.is_empty() || record.is_some();
    if has_cluster && !plan.restore.is_empty() && !was_restored_as_planned(plan, record) {
        return reject(
            &format!("backups.restore needs empty volumes, but an earlier release has left {}", names(&claims)),
            "To restore, choose another name for the release, or delete these claims and lose their data. To continue \
             with their data, remove backups.restore",
        );
    }

    check_inherited_claims(hook, claims)
}

/// With fewer pods than an earlier release had, they might lack the majority of its cluster, or be empty and create
/// another one.
fn check_inherited_claims(hook: &Hook, claims: Vec<VolumeClaim>) -> anyhow::Result<()> {
    let surplus: Vec<VolumeClaim> =
        claims.into_iter().filter(|claim| claim.ordinal >= hook.wanted() && !claim.is_leaving).collect();
    let Some(last) = surplus.iter().map(|claim| claim.ordinal).max() else { return Ok(()) };
    reject(
        &format!("an earlier release with more members has left {}", names(&surplus)),
        &format!(
            "Install with members={}, and lower that afterwards. If their data is obsolete, delete them",
            last + 1
        ),
    )
}

/// Without a leader, no member can leave before its pod stops.
fn check_shrink(hook: &Hook, set: &StatefulSet) -> anyhow::Result<()> {
    if !hook.has_cluster()? {
        // The pods that hold an earlier cluster may only have failed to start.
        let inherited = hook.claims()?.into_iter().filter(|claim| claim.is_older_than(set));
        return check_inherited_claims(hook, inherited.collect());
    }
    if set.has_ready_pods() || shrink::keeps_majority(hook, set) {
        return Ok(());
    }
    reject(
        "no pod is ready, and the remaining members might be no majority",
        &format!("Repair the cluster with members={}, and lower that afterwards", set.replicas()),
    )
}

fn names(claims: &[VolumeClaim]) -> String {
    if claims.is_empty() {
        return "its cluster".to_owned();
    }
    let names: Vec<&str> = claims.iter().map(|claim| claim.name.as_str()).collect();
    format!("the claims {}", names.join(", "))
}

/// A subchart keeps its former name only if Helm finds that StatefulSet. After an uninstallation or under Argo CD, it
/// does not.
fn check_former_name(hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    let Some(former) = &plan.former_name else { return Ok(()) };
    let claims = hook.claims_of(former)?;
    if claims.is_empty() {
        return Ok(());
    }
    reject(
        &format!("{} would be a new, empty cluster, although this release has {}", hook.name, names(&claims)),
        &format!(
            "To use their data, set fullnameOverride={former}. For a new cluster, set fullnameOverride={}",
            hook.name
        ),
    )
}

fn was_restored_as_planned(plan: &Plan, record: Option<&Record>) -> bool {
    record.and_then(|record| record.get::<Vec<String>>(Record::RESTORE)).is_some_and(|restore| restore == plan.restore)
}

/// The value may stay after a restore, and may be corrected while the restore fails. Otherwise it would silently do
/// nothing.
fn check_changed_restore(hook: &Hook, plan: &Plan, set: &StatefulSet, record: Option<&Record>) -> anyhow::Result<()> {
    let present = set.arguments(RESTORE);
    if plan.restore.is_empty() || plan.restore == present || was_restored_as_planned(plan, record) {
        return Ok(());
    }
    if !present.is_empty() && !hook.has_cluster()? {
        return Ok(());
    }
    reject(
        "backups.restore has changed, but only a new release can restore a backup",
        "Install it under another name, or remove backups.restore",
    )
}

fn check_databases(plan: &Plan, set: &StatefulSet) -> anyhow::Result<()> {
    let present = set.arguments(MEMBER);
    if flag_value(&plan.flags, "databases") == flag_value(&present, "databases") {
        return Ok(());
    }
    reject("a cluster keeps the number of databases with which it was created", "Revert settings.databases")
}

/// A pod with other secrets, or with another choice of TLS, could not reach the running members.
fn check_access(hook: &Hook, plan: &Plan, set: &StatefulSet) -> anyhow::Result<()> {
    let has_tls = |flags: &[String]| flag_value(flags, "tls-admin") == Some("yes");
    let is_optional = |flags: &[String]| flag_value(flags, "tls-admin") == Some("optional");
    let present = set.arguments(MEMBER);
    if has_tls(&present) != has_tls(&plan.flags) && !is_optional(&present) && !is_optional(&plan.flags) {
        return reject(
            "the chart cannot turn TLS on or off in a running cluster",
            "Revert the value 'tls', or uninstall the release and install it again, which keeps its volumes",
        );
    }

    if hook.members.lacks_authority() {
        return reject("the Secret with the certificate does not exist, or lacks ca.crt", "Correct the value 'tls'");
    }

    let first_answer = hook.members.states().find(|state| matches!(state, PodState::Member | PodState::Locked));
    if !matches!(first_answer, Some(PodState::Locked)) {
        return Ok(());
    }
    let problem = if hook.members.has_token() {
        "the running members reject the QUORATE_ADMIN_TOKEN of the release's Secret"
    } else {
        "the release's Secret does not exist, or lacks QUORATE_ADMIN_TOKEN"
    };
    reject(
        problem,
        "Check existingSecret, or restore the Secret. To change the secrets, uninstall the release and install it again, \
         which keeps its volumes",
    )
}

/// With a witness, the Service for clients selects a label that the pods of earlier charts lack.
fn check_new_witness(hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    let has_witness = plan.roles.get("witness").is_some_and(|wanted| *wanted > 0);
    for ordinal in (0..hook.wanted()).filter(|_| has_witness) {
        if let Some(pod) = hook.pod(&format!("{}-{ordinal}", hook.name))?.filter(|pod| !pod.has_data_label()) {
            return reject(
                &format!("{} was created by a chart that knows no witness", pod.name),
                "Upgrade without witness.enabled first",
            );
        }
    }
    Ok(())
}

fn check_manifests(hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    for manifest in &plan.manifests {
        if let Verdict::Rejected(why) = hook.api.dry_run(manifest)? {
            return reject(
                &format!("Kubernetes would reject the change: {why}"),
                "Correct the values. If another tool changes the manifests, set upgrade.dryRun=false",
            );
        }
    }
    Ok(())
}
