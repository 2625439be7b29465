//! Exchanges the members' profiles, and moves leadership to the member with the highest priority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_raft::{BoxFuture, Group, MemberId, Pieces, Service};
use tokio::time::{Instant, timeout};

use crate::shard::executor::Executor;
use crate::shard::roster::{Announcement, Roster};

/// The number of this service between peers.
const SERVICE: u8 = quorate_raft::services::PROFILES;
/// Timeout for a member to confirm a profile. The next round sends it again.
const TIMEOUT: Duration = Duration::from_millis(250);
/// The longest pause before that round, and between two checks of a member that should lead. A change of the roster
/// ends the pause. But nothing signals that a member answers again, has caught up, or has been healthy for long enough.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a preferred member must be healthy before it gets the leadership. Doubles with each transfer, so that a
/// member that fails again and again gets it less and less often.
const PROBATION: Duration = Duration::from_secs(5);
/// Maximum number of doublings.
const DOUBLINGS: u32 = 6;
/// After this time without a transfer, the probation is short again.
const CALM: Duration = Duration::from_secs(30 * 60);
/// A member that lacks more entries does not get the leadership.
const LAG: u64 = 1000;

struct Receiver(Arc<Roster>, Group);

impl Service for Receiver {
    fn call(&self, from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        match serde_json::from_slice(&body) {
            Ok(announcement) => self.0.receive(&self.1, from, announcement),
            Err(error) => tracing::warn!(from, %error, "ignored the profile of another member"),
        }
        Box::pin(std::future::ready(Vec::new()))
    }
}

/// Sends this member's profile to each member whose process does not have it yet.
pub(super) async fn exchange(roster: Arc<Roster>, executor: Arc<Executor>) {
    let (node, group) = (executor.node(), executor.group());
    node.serve(group.service(SERVICE), Arc::new(Receiver(roster.clone(), group.clone())));
    let mut confirmed = BTreeMap::new();
    loop {
        let roster_changed = roster.next_change(group);
        let rescans_changed = executor.indexer().rescans_changed.next();
        let changed = async {
            tokio::select! {
                biased;
                () = roster_changed => {}
                () = rescans_changed => {}
            }
        };
        let status = group.status().await;
        let capacity = executor.engine().memory().local.headroom().capacity().filter(|_| !group.is_dependent());
        let indexing = executor.indexer().is_rescanning();
        let settings = roster.announced_settings(group);
        let own = Announcement { profile: roster.own(group, &status), capacity, indexing, settings };
        let runs = group.members().into_iter().filter_map(|(id, ..)| Some((id, group.connected_run(id)?)));
        let runs: Vec<(MemberId, u128)> = runs.filter(|(id, _)| *id != status.id).collect();
        confirmed.retain(|run, profile| runs.contains(run) && *profile == own);
        let body = || Bytes::from(serde_json::to_vec(&own).unwrap_or_default());
        let calls = runs.iter().filter(|run| !confirmed.contains_key(*run)).map(|&(id, run)| async move {
            node.call(id, group.service(SERVICE), body(), TIMEOUT).await.ok().map(|_| (id, run))
        });
        let answers = join_all(calls.collect::<Vec<_>>()).await;
        confirmed.extend(answers.into_iter().flatten().map(|run| (run, own.clone())));
        if confirmed.len() == runs.len() {
            changed.await;
        } else {
            let _ = timeout(RECHECK_INTERVAL, changed).await;
        }
    }
}

/// While this member leads, hands leadership to a healthy member with a higher priority.
pub(super) async fn follow_priority(roster: Arc<Roster>, executor: Arc<Executor>) {
    let group = executor.group();
    let (mut preferred, mut transfers, mut last_transfer) = (None, 0, Instant::now());
    loop {
        if !group.is_leader() {
            preferred = None;
            group.leadership().until(|| group.is_leader()).await;
        }
        let changed = roster.next_change(group);
        let status = group.status().await;
        let own = roster.own(group, &status).priority;
        let Some(better) = roster.successor(&executor, &status).filter(|member| member.profile.priority > own) else {
            preferred = None;
            // A member's trouble ends by time, without a signal.
            if status.members.iter().any(|member| member.trouble.is_some()) {
                let _ = timeout(RECHECK_INTERVAL, changed).await;
            } else {
                changed.await;
            }
            continue;
        };
        let id = better.status.id;
        let waits_for_indexes = own > 0 && roster.is_indexing(id);
        let has_caught_up = better.status.lag.is_some_and(|lag| lag <= LAG) && !waits_for_indexes;
        preferred = preferred.filter(|_| has_caught_up);
        let (_, since) = *preferred.insert(preferred.filter(|(known, _)| *known == id).unwrap_or((id, Instant::now())));
        if last_transfer.elapsed() >= CALM {
            transfers = 0;
        }
        if has_caught_up && since.elapsed() >= PROBATION * ((1 << transfers) - u32::from(own == 0)) {
            match group.transfer(Some(id)).await {
                Ok(to) => tracing::info!(to, "leadership transferred to a member with a higher priority"),
                Err(error) => tracing::info!(%error, "cannot transfer leadership to a member with a higher priority"),
            }
            (preferred, transfers, last_transfer) = (None, DOUBLINGS.min(transfers + 1), Instant::now());
        }
        let _ = timeout(RECHECK_INTERVAL, changed).await;
    }
}
