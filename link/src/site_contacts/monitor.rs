//! Keeps a peer's [`Contact`] current: whether it is down, and by how much its clock differs.
//!
//! Every member asks a peer that lags, because its own health check depends on the answer. Only the leader of the
//! primary shard also asks a peer that does not lag, because it reports the clocks.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::PACE;
use super::channel::Channel;
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer_status::{Contact, PeerCondition};

/// The time between two comparisons of the clocks.
const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// A peer counts as down if no member answers within this time. It also bounds the error of a measured skew.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer counts as lagging above this lag. An idle peer has up to a second.
const SUSPICIOUS_LAG_MS: u64 = 1500;

/// Watches the channel's peer. Never returns.
pub(super) async fn monitor_peer(mut channel: Channel<'_>) {
    let links = channel.links;
    let peer = channel.peer.id;
    let mut next_comparison_at = Instant::now();
    loop {
        let is_lagging = links.lag_ms(peer).is_none_or(|lag| lag > SUSPICIOUS_LAG_MS);
        if !is_lagging {
            update_contact(links, peer, |contact| contact.condition = PeerCondition::Current);
        }

        let is_comparison_due = links.primary.group().is_leader() && next_comparison_at <= Instant::now();
        if is_lagging || is_comparison_due {
            let measured = measure_skew(&mut channel).await;
            update_contact(links, peer, |contact| {
                contact.condition = match measured {
                    _ if !is_lagging => PeerCondition::Current,
                    Ok(_) => PeerCondition::LagsButAnswers,
                    Err(_) => PeerCondition::Down,
                };
                contact.clock_skew_ms = measured.ok().flatten();
            });
            next_comparison_at = Instant::now() + COMPARE_EVERY;
        }
        sleep(PACE).await;
    }
}

fn update_contact(links: &Links, peer: u16, change: impl FnOnce(&mut Contact)) {
    change(links.contacts.lock().entry(peer).or_default());
}

/// Returns by how many milliseconds the peer's clock is ahead, or `None` if the peer is too old to tell its time. Fails
/// if the peer does not answer in time.
async fn measure_skew(channel: &mut Channel<'_>) -> Result<Option<i64>> {
    let links = channel.links;
    let began_ms = links.primary.engine().now_ms();
    let answer = timeout(ANSWER_TIMEOUT, channel.time()).await;
    let reply = answer.map_err(|_| Error::Temporary("the peer does not respond".into()))??;

    // The peer is assumed to have read its clock halfway through the request.
    let middle_ms = began_ms.midpoint(links.primary.engine().now_ms());
    Ok(reply.map(|reply| reply.now_ms.wrapping_sub(middle_ms).cast_signed()))
}
