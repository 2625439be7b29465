//! One attempt to follow the source. It lasts until an error occurs, or other nodes serve the source.

use std::convert::Infallible;
use std::time::Duration;

use quorate_keyspace::Dialect;
use tokio::time::sleep;

use super::replica::Replica;
use super::streams::apply_streams;
use crate::address::Credentials;
use crate::description::{Description, SourceShard, have_same_slots};
use crate::error::{Error, Result};
use crate::event_rules::EventRules;
use crate::links::Links;
use crate::scan;
use crate::source::discover;
use crate::writer::Writer;

/// Interval at which the link checks whether other nodes serve the source. The replication stream does not announce
/// that.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// Interval at which the link reads the rules of the source's event streams, which that stream lacks too.
const RULES_EVERY: Duration = Duration::from_secs(5);
/// A source that is not a cluster is checked only after this time without even a PING.
const QUIET_MS: u64 = 12_000;

/// Follows the source, starting from the link's replicated state.
pub(super) async fn follow_source(links: &Links) -> Result<Infallible> {
    let link = links.following().await?;
    let credentials = links.credentials_of(&link).await?;
    let mut description = Description::of(&link);
    let topology = discover(&description, &credentials).await?;

    if description.scans() {
        description.shards = topology.shards;
        return tokio::select! {
            biased;
            ended = Box::pin(scan::run(links, link, description.clone(), &credentials)) => ended,
            changed = watch_nodes(links, &description, &credentials) => changed,
        };
    }

    let writer = Writer::of(&links.router, &link);
    let mut replica = Replica { links, credentials: &credentials, topology: &topology, writer, link, description };
    let streams = replica.synchronize().await?;

    let Replica { mut writer, link, description, .. } = replica;
    let has_event_streams = streams[0].dialect == Dialect::Quorate;
    tokio::select! {
        biased;
        ended = apply_streams(&mut writer, link, streams, topology.guards(&credentials)) => ended,
        changed = watch_nodes(links, &description, &credentials) => changed,
        changed = watch_event_rules(&description, &credentials), if has_event_streams => changed,
    }
}

/// Fails once the source has other rules of event streams. The next attempt stores those.
async fn watch_event_rules(description: &Description, credentials: &Credentials) -> Result<Infallible> {
    loop {
        sleep(RULES_EVERY).await;
        let rules = EventRules::read(description.shards[0].address(), credentials).await;
        if rules.is_ok_and(|rules| rules != description.event_rules) {
            return Err(Error::Temporary("the source has other rules of event streams now".into()));
        }
    }
}

/// Fails as soon as the link should copy from other nodes than those of this description.
async fn watch_nodes(links: &Links, description: &Description, credentials: &Credentials) -> Result<Infallible> {
    loop {
        sleep(WATCH_EVERY).await;
        let is_quiet = links.link().is_some_and(|link| links.primary.engine().now_ms() > link.changed_ms + QUIET_MS);
        let needs_check = description.is_cluster() || is_quiet;

        if needs_check
            && let Ok(topology) = discover(description, credentials).await
            && !have_same_masters(&topology.shards, &description.shards)
        {
            return Err(Error::Temporary("other nodes serve the source now".into()));
        }
    }
}

/// Returns whether the same addresses serve the same slots.
fn have_same_masters(present: &[SourceShard], former: &[SourceShard]) -> bool {
    have_same_slots(present, former) && present.iter().zip(former).all(|(now, then)| now.address() == then.address())
}
