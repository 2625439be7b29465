//! Requests to the admin ports of the wanted members.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use quorate_cluster::api::{Candidate, MembersView, NotJoined};
use quorate_cluster::forming;

use super::steps::Rejection;
use crate::cli::http::{self, Access, Client};
use crate::cli::shard;

/// Timeout for the state of one process.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Members {
    /// In the order of the pods.
    urls: Vec<String>,
    access: Access,
}

/// A cluster with a leader.
pub(super) struct Cluster {
    /// A member that knows the leader.
    pub(super) client: Client,
    /// The members as the leader sees them.
    pub(super) view: MembersView,
}

/// What the process in a pod says about itself.
pub(super) enum PodState {
    /// It belongs to a cluster.
    Member,
    /// It belongs to a cluster, and rejects the token. A process without a cluster checks no token.
    Locked,
    /// It belongs to no cluster yet.
    Candidate(Candidate),
    /// It did not respond, for this reason.
    Unknown(String),
}

impl Cluster {
    /// The id of the member that runs in a pod.
    pub(super) fn member_in(&self, pod: &str) -> Option<u64> {
        self.view.members.iter().find(|member| member.peer.split('.').next() == Some(pod)).map(|member| member.id)
    }

    /// The members with a damaged or unloaded replica. This only orders steps, so it is empty if the cluster cannot
    /// say.
    pub(super) fn members_without_data(&self) -> BTreeSet<u64> {
        let view = self.client.get("/v1/shards").and_then(|answer| http::view(&self.client, answer));
        view.map(|view| shard::members_without_data(&view)).unwrap_or_default()
    }
}

impl Members {
    pub(super) fn new(urls: Vec<String>, access: Access) -> Self {
        Self { urls, access }
    }

    pub(super) fn urls(&self) -> &[String] {
        &self.urls
    }

    pub(super) fn has_token(&self) -> bool {
        self.access.token.is_some()
    }

    /// Whether the members use TLS, but the pod lacks the file with their authority.
    pub(super) fn lacks_authority(&self) -> bool {
        self.access.cacert.as_ref().is_some_and(|file| !file.exists())
    }

    /// Whether a process was started with these members as its `initial-members`.
    pub(super) fn are_listed_by(&self, candidate: &Candidate) -> bool {
        let has_tls = self.access.cacert.is_some();
        forming::sorted(&self.urls, has_tls) == candidate.initial_members
    }

    /// Asks one member after the other, until one knows the leader.
    pub(super) fn cluster(&self) -> anyhow::Result<Cluster> {
        let mut failure = anyhow!("no member is listed");
        for url in &self.urls {
            match self.cluster_at(url) {
                Ok(cluster) => return Ok(cluster),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn cluster_at(&self, url: &str) -> anyhow::Result<Cluster> {
        let client = Client::new(url, &self.access, http::TIMEOUT / 2)?;
        let view: MembersView = http::view(&client, client.get("/v1/members")?)?;

        let is_led = view.members.iter().any(|one| Some(one.id) == view.leader && one.applied.is_some());
        ensure!(is_led && !view.removed, "the cluster has no leader");
        Ok(Cluster { client, view })
    }

    /// The state of each pod's process. A pod is asked only when the iterator reaches it.
    pub(super) fn states(&self) -> impl Iterator<Item = PodState> {
        self.urls.iter().map(|url| self.state_at(url))
    }

    fn state_at(&self, url: &str) -> PodState {
        let response = Client::new(url, &self.access, STATE_TIMEOUT).and_then(|client| client.get_any("/v1/status"));
        match response {
            Ok((200, _)) => PodState::Member,
            Ok((401, _)) => PodState::Locked,
            Ok((status, body)) => match serde_json::from_value::<NotJoined>(body) {
                Ok(answer) => PodState::Candidate(answer.candidate),
                Err(_) => PodState::Unknown(format!("{url} responds with status {status}")),
            },
            Err(problem) => PodState::Unknown(problem.to_string()),
        }
    }

    /// Succeeds if the first pod may create a cluster from a backup.
    ///
    /// A restore bypasses [`forming`], so this applies its rule: all others are empty, twice in a row and without a
    /// restart in between. They stay empty, because they create no cluster without the first pod.
    pub(super) fn check_vacant(&self) -> anyhow::Result<()> {
        let runs = || self.urls.iter().skip(1).map(|url| self.run_of_empty(url)).collect::<anyhow::Result<Vec<u64>>>();
        ensure!(runs()? == runs()?, "a pod has restarted");
        Ok(())
    }

    fn run_of_empty(&self, url: &str) -> anyhow::Result<u64> {
        match self.state_at(url) {
            PodState::Candidate(candidate) if candidate.joining => bail!("{url} is joining a cluster"),
            PodState::Candidate(candidate) => Ok(candidate.run),
            PodState::Unknown(why) => bail!("{why}"),
            PodState::Member | PodState::Locked => bail!(Rejection(format!(
                "{url} belongs to a cluster, and a restore would create a second one; nothing was restored. To keep that \
                 cluster, remove backups.restore. To replace it, uninstall the release and delete all its volumes"
            ))),
        }
    }
}
