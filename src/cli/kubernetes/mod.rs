//! `quorate kubernetes`: the hooks of the Helm chart, so that it needs no second image.
//!
//! Each hook repeats a step that looks at the present state, until nothing is left to do. So it can be interrupted at any time.

mod api;

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use quorate_cluster::api::{MembersView, PermitOptions};
use quorate_common::errors::with_causes;
use serde_json::{Value, json};

use self::api::Api;
use super::http::{self, Access, Client};
use super::shard::follow_drain;

const PAUSE: Duration = Duration::from_secs(1);
/// The variables in a generated Secret.
const SECRETS: [&str; 4] = ["QUORATE_SECRET", "QUORATE_ADMIN_TOKEN", "QUORATE_VIEWER_TOKEN", "QUORATE_REQUIREPASS"];
/// A permit outlasts the grace period of its pod by this time.
const PERMIT_MARGIN_SECONDS: u64 = 120;

/// Run a hook of the Helm chart
#[derive(Debug, Args)]
pub(super) struct Kubernetes {
    /// What to do
    hook: Hook,
    /// Name of the StatefulSet, or of the node
    name: String,
    /// Admin URLs of the wanted members, in the order of their pods
    #[arg(long, value_name = "URLS", value_delimiter = ',', required_if_eq_any = [("hook", "shrink"), ("hook", "roll")])]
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
enum Hook {
    /// Write the node's zone to zone.toml
    Zone,
    /// Create the Secret unless it exists
    Secret,
    /// Drain and remove the members whose pods will go
    Shrink,
    /// Replace outdated pods, each with a permit
    Roll,
}

/// A pod of the StatefulSet, which may not exist at the moment.
struct Pod {
    name: String,
    object: Value,
}

impl Pod {
    fn is_running(&self) -> bool {
        !self.object.is_null() && self.object["metadata"]["deletionTimestamp"].is_null()
    }

    fn is_ready(&self) -> bool {
        let mut conditions = self.object["status"]["conditions"].as_array().into_iter().flatten();
        self.is_running() && conditions.any(|one| one["type"] == "Ready" && one["status"] == "True")
    }

    fn is_outdated(&self, set: &Value) -> bool {
        self.is_running()
            && self.object["metadata"]["labels"]["controller-revision-hash"] != set["status"]["updateRevision"]
    }
}

/// The id of the member that runs in a pod.
fn member_in(pod: &str, view: &MembersView) -> Option<u64> {
    view.members.iter().find(|member| member.peer.split('.').next() == Some(pod)).map(|member| member.id)
}

impl Kubernetes {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let (api, began, mut shown, mut permit) = (Api::of_pod()?, Instant::now(), String::new(), None);
        loop {
            let step = match self.hook {
                Hook::Zone => self.write_zone(&api),
                Hook::Secret => self.create_secret(&api),
                Hook::Shrink => self.shrink(&api),
                Hook::Roll => self.roll(&api, &mut permit),
            };
            let Err(why) = step.map_err(|error| with_causes(&error)) else { return Ok(()) };

            ensure!(began.elapsed().as_secs() < self.wait, "gave up, and stops no further member: {why}");
            if why != shown {
                println!("waiting: {why}");
                shown = why;
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn write_zone(&self, api: &Api) -> anyhow::Result<()> {
        let node = api.get(&format!("nodes/{}", self.name))?;
        let zone = node["metadata"]["labels"]["topology.kubernetes.io/zone"].as_str().unwrap_or_default();
        Ok(std::fs::write("zone.toml", format!("zone = {zone:?}\n"))?)
    }

    fn create_secret(&self, api: &Api) -> anyhow::Result<()> {
        let data: Value = SECRETS.into_iter().map(|name| (name, uuid::Uuid::new_v4().simple().to_string())).collect();
        api.create("secrets", &json!({ "metadata": { "name": self.name }, "stringData": data }))
    }

    /// A member that knows the leader, and the members as the leader sees them.
    fn cluster(&self) -> anyhow::Result<(Client, MembersView)> {
        let ask = |url: &String| {
            let client = Client::new(url, &self.access, http::TIMEOUT / 2)?;
            let view: MembersView = http::view(&client, client.get("/v1/members")?)?;
            let is_led = view.members.iter().any(|one| Some(one.id) == view.leader && one.applied.is_some());
            ensure!(is_led && !view.removed, "the cluster has no leader");
            Ok((client, view))
        };
        self.members[1..].iter().fold(ask(&self.members[0]), |found, url| found.or_else(|_| ask(url)))
    }

    fn shrink(&self, api: &Api) -> anyhow::Result<()> {
        let pods = api.get(&format!("statefulsets/{}", self.name))?["spec"]["replicas"].as_u64().unwrap_or(0);
        let surplus: Vec<_> =
            (self.members.len() as u64..pods).map(|number| format!("{}-{number}", self.name)).collect();
        if surplus.is_empty() {
            return Ok(());
        }

        // All drain first, so that no replica moves twice.
        let (client, view) = self.cluster()?;
        let leaving: Vec<u64> = surplus.iter().filter_map(|pod| member_in(pod, &view)).collect();
        let drain = |id: &u64| format!("/v1/members/{id}/drain");
        if let Err(refusal) = leaving.iter().try_for_each(|id| client.post(&drain(id), &json!({})).map(drop)) {
            leaving.iter().for_each(|id| _ = client.delete(&drain(id)));
            return Err(refusal.into());
        }

        leaving.iter().try_for_each(|id| follow_drain(&client, *id, 10 * PAUSE))?;
        for id in leaving {
            client.delete(&format!("/v1/members/{id}"))?;
            println!("removed member {id}");
        }

        // With the data of a removed member, a later pod could not join. Kubernetes keeps a volume until its pod has ended.
        surplus.iter().try_for_each(|pod| api.delete(&format!("persistentvolumeclaims/data-{pod}")))
    }

    /// `permit` is the member whose permit this hook has to release.
    fn roll(&self, api: &Api, permit: &mut Option<u64>) -> anyhow::Result<()> {
        let set = api.get(&format!("statefulsets/{}", self.name))?;
        let is_seen = !set.is_null() && set["status"]["observedGeneration"] == set["metadata"]["generation"];
        ensure!(is_seen, "Kubernetes has not processed the change yet");

        let names = (0..self.members.len()).map(|number| format!("{}-{number}", self.name));
        let pods = names.map(|name| Ok(Pod { object: api.get(&format!("pods/{name}"))?, name }));
        let pods = pods.collect::<anyhow::Result<Vec<Pod>>>()?;
        if let Some(pod) = pods.iter().find(|pod| !pod.is_running()) {
            bail!("{} is being replaced", pod.name);
        }

        let (client, view) = self.cluster()?;
        if let Some(id) = *permit {
            client.delete(&format!("/v1/members/{id}/permit"))?;
            *permit = None;
        }
        self.record_group(api, &set, &view)?;

        // A pod that is not ready may need the change. The leader comes last, so that leadership moves only once.
        let outdated = pods.iter().filter(|pod| pod.is_outdated(&set));
        let next = outdated.min_by_key(|pod| (pod.is_ready(), member_in(&pod.name, &view) == view.leader));
        if let Some(pod) = pods.iter().find(|pod| !pod.is_ready()).filter(|_| next.is_none_or(Pod::is_ready)) {
            bail!("{} is not ready", pod.name);
        }
        let Some(pod) = next else { return Ok(()) };

        *permit = member_in(&pod.name, &view);
        self.evict(api, &client, pod, *permit)?;
        bail!("{} is being replaced", pod.name)
    }

    fn evict(&self, api: &Api, client: &Client, pod: &Pod, member: Option<u64>) -> anyhow::Result<()> {
        // A pod that has never joined needs no permit.
        if member.is_some() || pod.is_ready() {
            let id = member.with_context(|| format!("no member has the address of {}", pod.name))?;
            let seconds =
                pod.object["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or(0) + PERMIT_MARGIN_SECONDS;
            client.post(
                &format!("/v1/members/{id}/permit"),
                &PermitOptions { seconds, allow_downtime: self.allow_downtime },
            )?;
        }

        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": pod.name },
            "deleteOptions": { "preconditions": { "uid": pod.object["metadata"]["uid"] } },
        });
        api.create(&format!("pods/{}/eviction", pod.name), &eviction)
    }

    /// Gives later pods their `expected-group`. Kubernetes deletes the record with the StatefulSet.
    fn record_group(&self, api: &Api, set: &Value, view: &MembersView) -> anyhow::Result<()> {
        let owner =
            json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": self.name, "uid": set["metadata"]["uid"] });
        let metadata = json!({ "name": format!("{}-group", self.name), "ownerReferences": [owner] });
        api.create("configmaps", &json!({ "metadata": metadata, "data": { "group": view.group } }))
    }
}
