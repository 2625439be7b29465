//! The *cut-over*, which makes the tenant replace its source:
//!
//! 1. The link catches up while the source still accepts writes.
//! 2. It *fences* the source, so that all its nodes reject writes (`fence.rs`).
//! 3. It waits for the last writes, and checks that the same masters still hold all keys.
//! 4. The link is removed, and the tenant accepts writes. The nodes write their fences into their files.
//!
//! If step 2 or 3 fails, the fences are lifted, and the link goes on following. If step 4 fails, the fences stay.

mod fence;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use self::fence::{Fences, SilentNodes};
use crate::address::Credentials;
use crate::cluster::Topology;
use crate::connection::{Node, Reply, StreamPosition, greet};
use crate::description::{Description, SourceShard, have_same_slots};
use crate::error::{Error, Result};
use crate::event_rules::EventRules;
use crate::links::{LinkView, Links, ScanGoal};
use crate::notifications::subscribe;
use crate::source::discover;

/// How long the link may take to catch up once. The source may reject writes meanwhile.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// How to cut over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Promote {
    /// Do not contact the source. Changes that have not arrived are lost.
    pub force: bool,
    /// The operator has stopped all writers, so the source needs no fence.
    pub writers_stopped: bool,
}

/// The result of a cut-over.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Promoted {
    /// The link's last state.
    pub link: LinkView,
    /// The nodes that reject writes now, each with the command that lifts that.
    pub fenced: Vec<(String, Vec<String>)>,
    /// Replicas that could not be fenced, nodes whose fence a restart would lift, and missing rules of event streams.
    pub warnings: Vec<String>,
    /// For a link that scans: the keys that differed in its last comparison, and were copied again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repaired_keys: Option<u64>,
}

/// Cuts over. Do not cancel this: the source might stay fenced.
///
/// # Errors
/// If the group goes on following. The source then accepts writes again.
pub async fn promote(links: &Links, how: Promote) -> Result<Promoted> {
    let _changing = links.change_lock.lock().await;
    let link = links.following().await?;
    let is_current = !link.is_loading && link.error.is_empty();
    let has_usable_copy = link.has_loaded && (is_current || how.force);
    if !has_usable_copy {
        return Err(Error::Fatal("the link has no current copy of the source: see 'quorate follow status'".into()));
    }

    let mut fences = Fences::default();
    let mut repaired_keys = None;
    let mut event_rules = None;
    if !how.force {
        let credentials = links.credentials_of(&link).await?;
        let cut_over = CutOver { links, how, credentials, description: Description::of(&link) };
        event_rules = cut_over.read_event_rules().await;
        match cut_over.drain_source(&mut fences).await {
            Ok(repaired) => repaired_keys = repaired,
            Err(error) => return Err(give_up(links, &mut fences, &error).await),
        }
    }

    let link = links.end(event_rules).await.map_err(|error| {
        Error::Temporary(format!(
            "{error}; the source may reject writes now: see 'quorate follow status', and promote again"
        ))
    })?;
    fences.make_lasting().await;

    let fenced = fences.lifting_commands();
    let of_link = link.warnings.iter().filter(|_| link.scan.is_none()).cloned();
    let warnings = fences.warnings.into_iter().chain(of_link).collect();
    Ok(Promoted { link, fenced, warnings, repaired_keys })
}

/// Lifts the fences after an error. Returns the error for the operator, which says what state remains.
async fn give_up(links: &Links, fences: &mut Fences, error: &Error) -> Error {
    let still_fenced = fences.lift().await;
    let state = if links.link().is_some() { "the tenant still follows the source" } else { "the link was cancelled" };
    Error::Fatal(format!("{error}; {state}{still_fenced}"))
}

/// The part of a cut-over that talks to the source.
struct CutOver<'a> {
    links: &'a Links,
    how: Promote,
    credentials: Credentials,
    description: Description,
}

impl CutOver<'_> {
    /// The link may not have noticed the latest rules yet.
    async fn read_event_rules(&self) -> Option<EventRules> {
        EventRules::read(self.description.shards.first()?.address(), &self.credentials).await.ok()
    }

    /// Fences the source, and waits until the link has all its writes. Returns [`Promoted::repaired_keys`].
    async fn drain_source(&self, fences: &mut Fences) -> Result<Option<u64>> {
        let topology = discover(&self.description, &self.credentials).await?;
        topology.check_complete()?;
        if self.description.scans() {
            // Without notifications, the comparison would not notice writers.
            for shard in &topology.shards {
                subscribe(shard, &self.credentials, self.links.tenant.env.random()).await?;
            }
        }

        // Both come before the fence, so that neither a silent node nor a link that lags costs the source a write.
        let silent = self.find_silent_nodes(&topology).await;
        self.catch_up(&topology.shards).await?;

        if !self.how.writers_stopped {
            for shard in topology.shards.iter().chain(&topology.empty_masters) {
                fences.fence_shard(shard, &silent, &self.credentials).await?;
            }
        }
        self.catch_up(&topology.shards).await?;

        let mut repaired_keys = None;
        if self.description.scans() {
            repaired_keys = Some(self.links.request_scan(ScanGoal::CompareAll).await?);
        }

        self.confirm_masters(&topology, &silent).await?;
        Ok(repaired_keys)
    }

    /// Catches up with the present masters once more. Since `before`, a replica may have become a master, or slots may
    /// have moved.
    async fn confirm_masters(&self, before: &Topology, silent: &SilentNodes) -> Result<()> {
        let present = discover(&without_nodes(&self.description, silent), &self.credentials).await?;
        present.check_complete()?;

        let copied = Description::of(&self.links.following().await?).shards;
        if !have_same_slots(&present.shards, &before.shards) || !have_same_slots(&present.shards, &copied) {
            return Err(Error::Temporary("the slots of the source have moved".into()));
        }
        self.catch_up(&present.shards).await
    }

    /// Waits until the link has all writes that these shards have now.
    async fn catch_up(&self, shards: &[SourceShard]) -> Result<()> {
        let mut positions = Vec::new();
        for shard in shards {
            positions.push(end_of_stream(shard, &self.credentials).await?);
        }
        self.links.catch_up_to(&positions, CATCH_UP_TIMEOUT).await
    }

    /// Tries every address of the description and of the topology at once.
    async fn find_silent_nodes(&self, topology: &Topology) -> SilentNodes {
        let mut addresses = BTreeSet::from_iter(self.description.sources.clone());
        for shard in topology.shards.iter().chain(&topology.empty_masters).chain(&self.description.shards) {
            addresses.extend(shard.nodes.clone());
        }

        let credentials = &self.credentials;
        let failure_of = |address: String| async move {
            let error = greet(&address, credentials).await.err()?;
            Some((address, error.to_string()))
        };
        join_all(addresses.into_iter().map(failure_of)).await.into_iter().flatten().collect()
    }
}

/// Returns a description without the silent nodes, so that nothing waits for them while the source is fenced.
fn without_nodes(description: &Description, silent: &SilentNodes) -> Description {
    let mut rest = description.clone();
    rest.sources.retain(|address| !silent.contains_key(address));
    for shard in &mut rest.shards {
        shard.nodes.retain(|address| !silent.contains_key(address));
    }
    rest
}

/// Returns a position in a shard's stream that follows all writes that the shard has acknowledged.
async fn end_of_stream(shard: &SourceShard, credentials: &Credentials) -> Result<StreamPosition> {
    let address = shard.address();
    let Node { mut connection, info } = greet(address, credentials).await?;

    if info.is_quorate() {
        // The member may be a follower. Before it rejects an id, it applies all committed entries.
        let reply = connection.ask(&["CHANGES", "none", "0"]).await?;
        let has_caught_up = matches!(reply, Reply::Error(error) if error.starts_with("TRIMMED"));
        if !has_caught_up {
            return Err(Error::Temporary(format!("{address} does not confirm the end of its change log")));
        }
        return Ok(connection.info().await?.end_of_stream());
    }

    if !info.is_master() {
        return Err(Error::Temporary(format!("{address} is a replica, and its master does not answer")));
    }
    Ok(info.end_of_stream())
}
