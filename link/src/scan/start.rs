//! Connects a link that scans to the masters of its source, and starts the [`Copier`].

use std::collections::BTreeMap;
use std::convert::Infallible;

use futures_util::future::select_all;
use quorate_keyspace::{Link, LinkPosition, LinkStep};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::pipelines::PendingWrites;
use super::polling::Polling;
use super::{Copier, Scan, Streams};
use crate::address::Credentials;
use crate::connection::{Connection, Info, Node, greet_as_reader};
use crate::description::{Description, SLOTS, SourceShard};
use crate::error::{Error, Result};
use crate::key_reads::ExpiryCommand;
use crate::links::Links;
use crate::notifications::{Channels, Inbox, KeySet, Subscription, subscribe};
use crate::writer::{Writer, set_error};

/// The connections to the masters. Each list has one item for each shard.
#[derive(Default)]
struct Masters {
    /// The connections that read keys.
    readers: Vec<Connection>,
    infos: Vec<Info>,
    subscriptions: Vec<Connection>,
    /// See [`Subscription::channels`].
    channels: Vec<Option<Channels>>,
}

/// Follows the source until an error occurs. `description` has the present nodes.
pub(crate) async fn run(
    links: &Links,
    mut link: Link,
    mut description: Description,
    credentials: &Credentials,
) -> Result<Infallible> {
    let masters = connect(links, &mut description.shards, credentials).await?;
    if let Some(address) = find_emptied_master(&link, links.router.totals().keys(), &description.shards, &masters.infos)
    {
        let error = format!(
            "{address} has lost most of its keys, perhaps because it has restarted: to replace the group's data with \
             what it holds now, run 'quorate follow resume'"
        );
        set_error(&links.router, Link { error: error.clone(), is_loading: true, ..link }).await?;
        return Err(Error::Fatal(error));
    }

    // The link writes one stream of commands, however many shards the source has.
    link.positions = vec![LinkPosition::default()];
    link.description = description.encode();
    let mut writer = Writer::of(&links.router, &link);
    writer.step(&LinkStep::Set(link.clone())).await?;
    tracing::info!(source = masters.readers[0].address, "the link scans its source");

    let inbox = &Inbox::default();
    let mut listeners = Vec::new();
    for subscription in masters.subscriptions {
        listeners.push(Box::pin(inbox.listen(subscription)));
    }
    let (request_sender, requests) = mpsc::channel(1);
    links.follow_status.lock().scan_requests = Some(request_sender);

    let now = Instant::now();
    let has_old_master = masters.infos.iter().any(Info::is_before_7);
    let copier = Copier {
        links,
        credentials,
        writer,
        link,
        description,
        masters: masters.readers,
        expiry_command: if has_old_master { ExpiryCommand::Relative } else { ExpiryCommand::Absolute },
        inbox,
        due_keys: BTreeMap::new(),
        scan: Scan { is_needed: true, ..Scan::default() },
        streams: Streams { keys: KeySet::default(), are_stale: false, next_copy_at: now },
        polling: Polling::new(masters.channels, now),
        requests,
        request: None,
        next_read_at: now,
        pending_writes: PendingWrites::default(),
    };
    tokio::select! {
        biased;
        ended = copier.run() => ended,
        (ended, ..) = select_all(listeners) => ended,
    }
}

/// Connects and subscribes to the master of each shard, and records its present history in that shard.
async fn connect(links: &Links, shards: &mut [SourceShard], credentials: &Credentials) -> Result<Masters> {
    let mut masters = Masters::default();
    for shard in shards {
        let Node { connection: reader, info } = greet_as_reader(shard.address(), credentials).await?;
        info.check_master(&reader.address)?;
        let Subscription { connection, channels } = subscribe(shard, credentials, links.tenant.env.random()).await?;

        info.history().clone_into(&mut shard.history);
        masters.readers.push(reader);
        masters.infos.push(info);
        masters.subscriptions.push(connection);
        masters.channels.push(channels);
    }
    Ok(masters)
}

/// Returns the address of a master that seems to have restarted without its data. A scan would delete its keys from the
/// copy, which has `copied_keys` in all.
fn find_emptied_master<'s>(
    link: &Link,
    copied_keys: u64,
    shards: &'s [SourceShard],
    infos: &[Info],
) -> Option<&'s str> {
    if link.is_loading {
        return None;
    }
    let former_shards = Description::of(link).shards;
    let missing_keys = infos.iter().map(Info::keys).fold(copied_keys, u64::saturating_sub);

    for (shard, info) in shards.iter().zip(infos) {
        let has_new_history =
            former_shards.iter().any(|former| former.slots == shard.slots && !info.continues(&former.history));

        // The share is an estimate, because keys need not spread evenly. So the source as a whole must lack keys too.
        let share = if shards.len() == 1 { copied_keys } else { copied_keys * shard.slot_count() / SLOTS };
        let lacks_half_of_share = info.keys() < share.div_ceil(2) && missing_keys > share / 2;
        if has_new_history && lacks_half_of_share {
            return Some(shard.address());
        }
    }
    None
}
