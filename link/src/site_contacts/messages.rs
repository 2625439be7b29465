//! Forwards to a peer the messages that this member's clients publish, and the names of the keys that they read.
//!
//! Invariant: no message is sent twice. So those of a failed request are lost, and counted.

use std::time::Duration;

use futures_util::future::join;
use quorate_common::hub::outbound::{Item, Lane};
use tokio::time::{Instant, sleep};

use super::PACE;
use super::channel::Channel;
use crate::links::Links;

/// Messages wait at most this long for the writes that were acknowledged before them.
const WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the items of the hub to the channel's peer. Never returns.
pub(super) async fn forward_messages(mut channel: Channel<'_>) {
    let links = channel.links;
    let peer = channel.peer.id;
    let lane = links.tenant.hub.outbound().lane();

    // The next batch waits for its writes while this one is sent.
    let mut batch = Vec::new();
    loop {
        (batch, ()) = join(next_batch(links, &lane, peer), deliver(&mut channel, &lane, batch)).await;
    }
}

/// Waits for items. A message often announces a write, so it also waits until the peer has the earlier writes.
async fn next_batch(links: &Links, lane: &Lane<'_>, peer: u16) -> Vec<Item> {
    let batch = lane.take().await;
    if batch.iter().any(|item| matches!(item, Item::Message { .. })) {
        let until = Instant::now() + WRITES_TIMEOUT;
        let _ = links.router.wait_for_site(peer, until).await;
    }
    batch
}

/// Sends one request with the messages of a batch, and one with its reads.
async fn deliver(channel: &mut Channel<'_>, lane: &Lane<'_>, batch: Vec<Item>) {
    let mut publish_args = Vec::<&[u8]>::new();
    let mut touch_args = Vec::<&[u8]>::new();
    let mut messages = 0;
    for item in &batch {
        match item {
            Item::Message { sharded, channel, payload } => {
                let is_sharded: &[u8] = if *sharded { b"1" } else { b"0" };
                publish_args.extend([is_sharded, channel, payload]);
                messages += 1;
            }
            Item::Reads(bytes) => touch_args.push(bytes),
        }
    }

    if !publish_args.is_empty() && channel.call("PUBLISH", &publish_args).await.is_err() {
        recover(channel, lane, messages).await;
    }
    if !touch_args.is_empty() && channel.call("TOUCH", &touch_args).await.is_err() {
        recover(channel, lane, 0).await;
    }
}

/// Connects again after a request with this many messages has failed.
async fn recover(channel: &mut Channel<'_>, lane: &Lane<'_>, failed_messages: usize) {
    // If the peer is unreachable, the waiting items are dropped too. They might otherwise arrive minutes late.
    let dropped_messages = if channel.connect().await.is_err() { lane.clear() } else { 0 };
    channel.links.tenant.metrics.messages_lost.add((failed_messages + dropped_messages) as u64);
    sleep(PACE).await;
}
