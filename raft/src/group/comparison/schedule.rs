//! Decides when a leader compares its replicas: regularly, and soon after one of them has become a copy.
//!
//! A copy has no vote until a comparison confirms it. So each copy asks its leader for one. So does each replica in a
//! dispute, after its start and after each election, because either may bring the evidence that ends it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Pace;
use super::record::Occasion;
use crate::codec::comparison::{ComparisonRequest, Standing};
use crate::config::paged_interval;
use crate::group::replica::Replica;
use crate::runtime::Instant;

/// The next comparison waits for this many times the work of the last one, so that they take less than 1 % of a core.
const REST: u32 = 150;
/// The pause between two checks whether a comparison is due. That depends on the clock and on the cost of the last
/// digest.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a copy or a disputed replica has asked for. A new leader knows nothing of it, so the term is a part of it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Plea {
    since: u64,
    term: u64,
}

/// Compares the replicas while this member leads, and asks for comparisons while it has a copy. Runs as long as the
/// replica.
pub(crate) async fn watch(group: Weak<Replica>, every: Duration) {
    if every.is_zero() {
        return;
    }
    // Groups that open together take turns.
    let Some(turn) = group.upgrade().map(|replica| (replica.id.wrapping_sub(1) % 256 * 97 % 256) as u32) else {
        return;
    };
    let mut last = Instant::now() + every / 256 * turn;
    let mut heard_plea = None;

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(replica) = group.upgrade().filter(|replica| !replica.is_stopping()) else { return };
        replica.ask_for_comparison(&mut heard_plea).await;
        if !replica.consensus.raft.is_leader() {
            continue;
        }

        let machine = &replica.consensus.machine;
        let rest = (machine.digest_work() * REST).max(paged_interval(machine.paged_bytes()));
        let regular_at = last + every.max(rest);
        // Clients wait for the end of a dispute.
        let is_disputed = machine.dispute().is_some();
        let rest = if is_disputed { Duration::ZERO } else { rest };
        let Some(occasion) = replica.comparisons.occasion(regular_at, rest) else { continue };

        // A member that returns may have copies of hundreds of groups, and each digest takes a tenth of a core.
        let turn = (occasion == Occasion::Copy).then(|| replica.siblings.comparison_turn.try_lock());
        let Ok(_turn) = turn.transpose() else { continue };

        // The comparison logs and counts its result itself.
        let pace = if is_disputed || occasion == Occasion::Removal { Pace::Hurried } else { Pace::Background };
        if let Err(error) = replica.compare(pace, None).await {
            tracing::info!(group = replica.id, %error, "cannot compare the members' data");
        }
        last = Instant::now();
    }
}

impl Replica {
    /// Asks the leader for a comparison if this replica is a copy or disputed, unless that leader has heard the same
    /// plea before.
    async fn ask_for_comparison(self: &Arc<Self>, heard: &mut Option<Plea>) {
        let machine = &self.consensus.machine;
        let copied_at = match machine.independence().standing() {
            Standing::Copy { since } => Some(since),
            Standing::Independent => None,
        };
        let disputed_at = machine.dispute().map(|dispute| dispute.index);
        let Some(since) = copied_at.max(disputed_at) else { return };
        let Some((leader, _)) = self.known_leader() else { return };
        let plea = Plea { since, term: self.leader.lock().term };

        // The copy may not be installed yet.
        let has_state = !self.consensus.is_damaged() && self.consensus.machine.applied_index() >= Some(since);
        let is_alone = || self.consensus.metrics().membership_config.nodes().count() == 1;
        if *heard == Some(plea) || !has_state || is_alone() {
            return;
        }

        // A comparison of the dispute that is running may have begun without this replica.
        let after = disputed_at.and(machine.applied_index()).unwrap_or(since);
        // A leader before 0.7.0 rejects the request, and would reject the next one too.
        if self.ask_about_comparison(leader, ComparisonRequest::Schedule { after }).await.is_ok() {
            *heard = Some(plea);
        }
    }
}
