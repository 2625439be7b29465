//! `quorate kubernetes`: the hooks of the Helm chart, so that it needs no second image.
//!
//! Helm runs `prepare`, applies the manifests, and runs `finish`. Any of these can fail or be interrupted, and the next
//! operation may want the opposite. So the hooks keep these invariants:
//!
//! * `prepare` validates before it changes anything, and makes only changes that `finish` can undo.
//! * Each step looks at the present state, and is repeated until nothing is left to do.
//! * A hook records its intent in Kubernetes before it acts, so a later hook can complete or undo the action.
//! * A volume is deleted only after its member has left the cluster.
//!
//! | module | contents |
//! |---|---|
//! | `checks` | the reasons to reject an operation |
//! | `shrink` | removes members, and deletes their volumes |
//! | `roll` | replaces pods |
//! | `settings` | validates the members' flags, and applies those that are replicated |
//! | `hook` | what all steps share; `Plan`, the chart's description of the release |
//! | `members`, `api`, `objects` | requests to the members and to Kubernetes |
//! | `steps` | retries until a deadline |

mod api;
mod checks;
mod hook;
mod members;
mod objects;
mod roll;
mod settings;
mod shrink;
mod steps;

use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use self::api::Api;
use self::hook::{Hook, Plan};
use self::members::Members;
use self::roll::Roll;
use self::steps::Steps;
use super::http::Access;

/// The variables in a generated Secret.
const SECRETS: [&str; 4] = ["QUORATE_SECRET", "QUORATE_ADMIN_TOKEN", "QUORATE_VIEWER_TOKEN", "QUORATE_REQUIREPASS"];

/// Run a hook of the Helm chart
#[derive(Debug, Args)]
pub(super) struct Kubernetes {
    /// What to do
    hook: Action,
    /// Name of the StatefulSet, or of the node
    name: String,
    /// Admin URLs of the wanted members, in the order of their pods
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    #[arg(required_if_eq_any = ["vacant", "prepare", "finish", "shrink", "roll"].map(|action| ("hook", action)))]
    members: Vec<String>,
    /// Maximum seconds to wait
    #[arg(long, value_name = "SECONDS")]
    wait: u64,
    /// Also stop members that hold a shard with fewer than three replicas
    #[arg(long)]
    allow_downtime: bool,
    #[command(flatten)]
    access: Access,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    /// Write the node's zone to zone.toml
    Zone,
    /// Succeed once all pods after the first run, and belong to no cluster
    Vacant,
    /// Validate the release, create its Secret, and remove the members whose pods will go
    Prepare,
    /// Replace outdated pods, apply replicated settings, and delete the volumes of removed members
    Finish,
    /// For the chart of 0.5.0: create the Secret unless it exists
    Secret,
    /// For the chart of 0.5.0: remove the members whose pods will go, and delete their volumes
    Shrink,
    /// For the chart of 0.5.0: replace outdated pods, each with a permit
    Roll,
}

impl Kubernetes {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let steps = Steps::within(Duration::from_secs(self.wait));
        match self.hook {
            Action::Zone => steps.repeat(|| write_zone(&Api::of_pod()?, &self.name)),
            Action::Vacant => steps.repeat(|| self.members().check_vacant()),
            Action::Prepare => {
                let (hook, plan) = (self.hook()?, Plan::of_pod()?);
                prepare(&steps, &hook.with_roles(&plan), &plan)
            }
            Action::Finish => {
                let (hook, plan) = (self.hook()?, Plan::of_pod()?);
                finish(&steps, &hook.with_roles(&plan), &plan)
            }
            Action::Secret => {
                let hook = self.hook()?;
                steps.repeat(|| create_secret(&hook))
            }
            Action::Shrink => shrink_and_delete(&steps, &self.hook()?),
            Action::Roll => {
                let hook = self.hook()?;
                let mut roll = Roll::without_record(&hook);
                steps.repeat(|| roll.step())
            }
        }
    }

    fn members(&self) -> Members {
        Members::new(self.members.clone(), self.access.clone())
    }

    fn hook(&self) -> anyhow::Result<Hook> {
        Ok(Hook {
            name: self.name.clone(),
            roles: Vec::new(),
            api: Api::of_pod()?,
            members: self.members(),
            allow_downtime: self.allow_downtime,
        })
    }
}

fn prepare(steps: &Steps, hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    steps.repeat(|| checks::all(hook, plan))?;
    println!("the release is valid");

    steps.repeat(|| stop_earlier_finish(hook))?;
    if plan.generates_secret {
        steps.repeat(|| create_secret(hook))?;
    }

    // The manifests will stop the surplus pods at once. If they were still voters then, the others might lack a
    // majority.
    let surplus = steps.repeat(|| shrink::surplus_pods(hook))?;
    if surplus.is_empty() {
        return Ok(());
    }
    steps.repeat(|| shrink::mark_volumes(hook, &surplus))?;
    if steps.repeat(|| shrink::must_leave_first(hook))? {
        steps.repeat(|| shrink::remove_members(hook, &surplus))?;
    }
    Ok(())
}

fn finish(steps: &Steps, hook: &Hook, plan: &Plan) -> anyhow::Result<()> {
    steps.repeat(|| hook.check_applied(plan))?;

    let mut roll = Roll::with_record(hook, plan);
    steps.repeat(|| roll.step())?;
    steps.repeat(|| settings::apply(hook, plan))?;
    steps.repeat(|| shrink::delete_surplus_volumes(hook))
}

/// The chart of 0.5.0 has no later step that deletes the volumes, and its role cannot mark them.
fn shrink_and_delete(steps: &Steps, hook: &Hook) -> anyhow::Result<()> {
    let surplus = steps.repeat(|| shrink::surplus_pods(hook))?;
    if surplus.is_empty() {
        return Ok(());
    }
    steps.repeat(|| shrink::drain_and_remove(hook, &surplus))?;
    steps.repeat(|| surplus.iter().try_for_each(|pod| shrink::delete_volume(hook, pod)))
}

/// The Job of an earlier operation runs on if Helm has timed out or was killed. It would undo what this operation
/// prepares.
fn stop_earlier_finish(hook: &Hook) -> anyhow::Result<()> {
    let job = format!("jobs/{}-roll", hook.name);
    hook.api.delete(&format!("{job}?propagationPolicy=Foreground"))?;
    anyhow::ensure!(hook.api.get(&job)?.is_none(), "the Job of an earlier operation is stopping");
    Ok(())
}

fn write_zone(api: &Api, node: &str) -> anyhow::Result<()> {
    let node = api.get(&format!("nodes/{node}"))?.unwrap_or_default();
    let zone = node["metadata"]["labels"]["topology.kubernetes.io/zone"].as_str().unwrap_or_default();
    Ok(std::fs::write("zone.toml", format!("zone = {zone:?}\n"))?)
}

fn create_secret(hook: &Hook) -> anyhow::Result<()> {
    let data: Value = SECRETS.into_iter().map(|name| (name, uuid::Uuid::new_v4().simple().to_string())).collect();
    let secret = json!({ "metadata": { "name": hook.name }, "stringData": data });
    if hook.api.create("secrets", &secret)?.is_some() {
        println!("created the Secret {}", hook.name);
    }
    Ok(())
}
