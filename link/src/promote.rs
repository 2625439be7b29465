//! The cut-over: stops the writes of the source, waits for the last ones, and lets the group take writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::address::Credentials;
use crate::connection::{Connection, Reply, greet};
use crate::error::{Error, Result};
use crate::links::{LinkView, Links};
use crate::notifications::subscribe;
use crate::source::{discover, have_same_slots};
use crate::state::{Description, Shard};

/// How long the source may reject writes before the cut-over is given up.
const CATCH_UP: Duration = Duration::from_secs(10);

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
    /// Replicas that could not be fenced, with the reason.
    pub warnings: Vec<String>,
    /// For a link that scans: the keys that differed in its last comparison, and were copied again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repaired_keys: Option<u64>,
}

/// A node that rejects writes, and the former values of its settings.
struct Fence {
    connection: Connection,
    former: Vec<(&'static str, String)>,
}

/// Cuts over. Do not cancel this: the source might stay fenced.
///
/// # Errors
/// If the group goes on following. The source then accepts writes again.
pub async fn promote(links: &Links, how: Promote) -> Result<Promoted> {
    let _changing = links.changing.lock().await;
    let link = links.following().await?;
    if !link.has_loaded || !how.force && (link.is_loading || !link.error.is_empty()) {
        return Err(Error::Fatal("the link has no current copy of the source: see 'quorate follow status'".into()));
    }
    let (mut fences, mut warnings, mut repaired_keys) = (Vec::new(), Vec::new(), None);
    if !how.force {
        let (credentials, description) = (links.credentials_of(&link).await?, Description::of(&link));
        let caught_up = async {
            let before = discover(&description, &credentials).await?;
            before.check_complete()?;
            let shards = &before.shards;
            for shard in shards.iter().filter(|_| description.scan_rate.is_some()) {
                // Without notifications, the comparison would not notice writers.
                subscribe(shard, &credentials, links.tenant.env.random()).await?;
            }
            // Before the fence, so that neither a silent node nor a link that lags costs the source a write.
            let all_shards = || shards.iter().chain(&before.empty);
            let silent = silent_nodes(&description, all_shards(), &credentials).await;
            links.reach(&positions(shards, &credentials).await?, CATCH_UP).await?;
            for shard in all_shards().filter(|_| !how.writers_stopped) {
                fence_shard(shard, &silent, &credentials, &mut fences, &mut warnings).await?;
            }
            links.reach(&positions(shards, &credentials).await?, CATCH_UP).await?;
            if description.scan_rate.is_some() {
                repaired_keys = Some(links.catch_up_scan(true).await?);
            }
            // Meanwhile a replica may have become the master, or slots may have moved.
            let now = discover(&without(&description, &silent), &credentials).await?;
            now.check_complete()?;
            let copied = Description::of(&links.following().await?).shards;
            if !have_same_slots(&now.shards, shards) || !have_same_slots(&now.shards, &copied) {
                return Err(Error::Temporary("the slots of the source have moved".into()));
            }
            links.reach(&positions(&now.shards, &credentials).await?, CATCH_UP).await
        };
        if let Err(error) = caught_up.await {
            let mut stuck = String::new();
            for fence in &mut fences {
                if fence.lift().await.is_err() {
                    stuck += &format!(
                        "; {} still rejects writes: run {} there",
                        fence.connection.address,
                        fence.commands().join(", ")
                    );
                }
            }
            let state =
                if links.link().is_some() { "the tenant still follows the source" } else { "the link was cancelled" };
            return Err(Error::Fatal(format!("{error}; {state}{stuck}")));
        }
    }
    let unknown = |error| {
        Error::Temporary(format!(
            "{error}; the source may reject writes now: see 'quorate follow status', and promote again"
        ))
    };
    let link = links.cancel().await.map_err(unknown)?;
    Ok(Promoted {
        link,
        fenced: fences.iter().map(|fence| (fence.connection.address.clone(), fence.commands())).collect(),
        warnings,
        repaired_keys,
    })
}

/// The addresses that do not answer, each with its error.
type Silent = BTreeMap<String, String>;

async fn silent_nodes<'a>(
    known: &'a Description,
    found: impl Iterator<Item = &'a Shard>,
    credentials: &Credentials,
) -> Silent {
    let mut addresses = BTreeSet::from_iter(known.sources.clone());
    found.chain(&known.shards).for_each(|shard| addresses.extend(shard.nodes.clone()));

    let ask =
        |address: String| async move { greet(&address, credentials).await.err().map(|why| (address, why.to_string())) };
    join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().collect()
}

fn without(description: &Description, silent: &Silent) -> Description {
    let mut rest = description.clone();
    let lists = rest.shards.iter_mut().map(|shard| &mut shard.nodes).chain([&mut rest.sources]);
    lists.for_each(|addresses| addresses.retain(|address| !silent.contains_key(address)));
    rest
}

/// The ends of the masters' streams.
async fn positions(shards: &[Shard], credentials: &Credentials) -> Result<Vec<(String, u64)>> {
    let mut all = Vec::new();
    for shard in shards {
        let (mut connection, mut info) = greet(&shard.nodes[0], credentials).await?;
        if info.is_quorate() {
            // Before a member rejects an id, it applies all committed entries.
            if !matches!(connection.ask(&["CHANGES", "none", "0"]).await?, Reply::Error(error) if error.starts_with("TRIMMED"))
            {
                return Err(Error::Temporary(format!(
                    "{} does not confirm the end of its change log",
                    connection.address
                )));
            }
            info = connection.info().await?;
        } else if info.get("role") != "master" {
            return Err(Error::Temporary(format!(
                "{} is a replica, and its master does not answer",
                connection.address
            )));
        }
        all.push((info.position().0.to_owned(), info.position().1));
    }
    Ok(all)
}

async fn fence_shard(
    shard: &Shard,
    silent: &Silent,
    credentials: &Credentials,
    fences: &mut Vec<Fence>,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let mut seen = Vec::new();
    for (nth, address) in shard.nodes.iter().enumerate() {
        let greeted = match silent.get(address) {
            Some(why) if nth > 0 => Err(Error::Temporary(why.clone())),
            _ => greet(address, credentials).await,
        };
        let (connection, info) = match greeted {
            Ok(node) => node,
            Err(error) if nth > 0 => {
                warnings.push(format!("{error}; keep it from becoming a master"));
                continue;
            }
            Err(error) => return Err(error),
        };
        // A node may have several addresses, and one setting fences a whole Quorate group.
        let name = if info.is_quorate() { info.position().0 } else { info.get("run_id") }.to_owned();
        if seen.contains(&name) {
            continue;
        }
        seen.push(name);
        let settings: &[_] = if info.is_quorate() {
            &[("read-only", "yes")]
        } else {
            &[("min-slaves-max-lag", "10"), ("min-slaves-to-write", "1000")]
        };
        let fence = fences.push_mut(Fence { connection, former: Vec::new() });
        let no_config = |error| Error::Fatal(format!("{error}; stop all writers yourself, and pass --writers-stopped"));
        for (name, value) in settings {
            let former = fence.connection.call(&["CONFIG", "GET", name]).await.map_err(no_config)?;
            fence.former.push((name, lifting(name, former.items().get(1).map_or("0", Reply::text))));
            fence.connection.call(&["CONFIG", "SET", name, value]).await.map_err(no_config)?;
        }
        let key =
            (0..).map(|nth| format!("quorate-fence-{nth}")).find(|key| shard.owns(key.as_bytes())).unwrap_or_default();
        if nth == 0 && !matches!(fence.connection.ask(&["PERSIST", &key]).await?, Reply::Error(_)) {
            return Err(Error::Fatal(format!("{address} still accepts writes")));
        }
    }
    Ok(())
}

impl Fence {
    fn commands(&self) -> Vec<String> {
        self.former.iter().map(|(name, value)| format!("CONFIG SET {name} {value}")).collect()
    }

    async fn lift(&mut self) -> Result<()> {
        for (name, value) in &self.former {
            // An error reply means that the fence could not be set either.
            self.connection.ask(&["CONFIG", "SET", name, value]).await?;
        }
        Ok(())
    }
}

/// A former value that lifts the fence, even if an earlier attempt has left it in place.
fn lifting(name: &str, value: &str) -> String {
    match (name, value) {
        ("read-only", _) => "no".into(),
        ("min-slaves-to-write", "1000") => "0".into(),
        _ => value.parse::<u64>().unwrap_or(0).to_string(),
    }
}
