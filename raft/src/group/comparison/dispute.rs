//! Conducts a *dispute*: replicas differ, and their digests do not show which are right.
//!
//! The leader writes the dispute into the log, so it survives restarts and failovers, and reaches new replicas. No
//! replica serves its keys from that entry on. Each keeps its state in a file, and replays its own checkpoint and log.
//! Once these replays or the operator have decided, a second entry names the replicas that must repair themselves.
//!
//! Invariant: only that entry ends a dispute. Agreement does not, because the right state may have been removed, or
//! replaced by a copy of the wrong one.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;

use super::answer::Answer;
use super::record::Replayed;
use super::ruling::Hearing;
use super::tally::Tally;
use crate::codec::comparison::{ComparisonRequest, Digest, Testimony, Verdict};
use crate::codec::dispute::Dispute;
use crate::codec::system::SystemCommand;
use crate::error::ChangeError;
use crate::group::replica::Replica;
use crate::runtime::spawn;
use crate::types::MemberId;

impl Replica {
    /// Opens a dispute unless one is open, and ends it if it can. Returns the right digest if it has, and the members
    /// that know of the comparison's result. Leader only.
    pub(super) async fn arbitrate(
        self: &Arc<Self>,
        index: u64,
        tally: &Tally,
        trusted: Option<MemberId>,
    ) -> Result<(Option<Digest>, Vec<MemberId>), ChangeError> {
        let _one = self.comparisons.arbitrating.lock().await;
        let dispute = self.open_dispute(index, tally).await?;

        // A replay may take long, and a snapshot may replace a state meanwhile. So the files come first.
        let verdict = tally.has_differences().then_some(Verdict::Disputed);
        let informed = self.send_verdicts(index, tally.testimonies().map(|(id, _)| (id, verdict)).collect()).await;

        let mut hearing = Hearing { dispute: &dispute, tally, replays: BTreeMap::new() };
        if trusted.is_none() && hearing.right_digest().is_none() && tally.has_differences() {
            hearing.replays = self.collect_replays(index, tally).await;
        }
        let right = match trusted {
            Some(id) => Some(trusted_digest(tally, id)?),
            None => hearing.right_digest(),
        };

        if let Some(right) = right {
            let _no_removal = self.comparisons.giving_up_states.lock().await;
            let membership = self.consensus.metrics().membership_config;
            if let Some((id, _)) = tally.testimonies().find(|(id, _)| membership.get_node(id).is_none()) {
                let why =
                    format!("the replica on member {id} was removed meanwhile; nothing was changed. Run it again");
                return Err(ChangeError::Refused(why));
            }

            let ruling = hearing.ruling(index, right);
            let losers = ruling.losers.clone();
            self.system_at(SystemCommand::Ruling(ruling)).await?;
            tracing::warn!(
                group = self.id,
                index,
                ?losers,
                trusted,
                "the dispute has ended, and clients are served again"
            );
        }
        Ok((right, informed))
    }

    /// Returns the open dispute, which this comparison begins if there is none.
    async fn open_dispute(&self, index: u64, tally: &Tally) -> Result<Dispute, ChangeError> {
        let machine = &self.consensus.machine;
        let overtaken = || {
            ChangeError::Refused("another comparison has overtaken this one; nothing was changed. Run it again".into())
        };
        if machine.has_ruling_after(index) {
            return Err(overtaken());
        }

        if machine.dispute().is_none() && tally.is_undecided() {
            let parties = tally.testimonies().map(|(id, _)| id).collect();
            self.system_at(SystemCommand::Dispute(Dispute { index, parties })).await?;
            tracing::error!(
                group = self.id,
                index,
                "members have different data, and no independent majority agrees: requests for its keys fail until that is decided"
            );
        }
        machine.dispute().filter(|dispute| dispute.index <= index).ok_or_else(overtaken)
    }

    async fn collect_replays(self: &Arc<Self>, index: u64, tally: &Tally) -> BTreeMap<MemberId, Testimony> {
        let ask = async |id: MemberId| {
            let answer = self.ask_about_comparison(id, ComparisonRequest::Replay { index }).await?;
            Ok(Answer::read(answer, Testimony::read))
        };
        let replay = async |id: MemberId| Some((id, self.await_answer(|| ask(id)).await.ok()?));

        let ids: Vec<MemberId> = tally.answers.keys().copied().collect();
        join_all(ids.into_iter().map(replay)).await.into_iter().flatten().collect()
    }

    /// Answers [`ComparisonRequest::Replay`]. The first request begins the replay.
    pub(super) fn testify_by_replay(self: &Arc<Self>, index: u64) -> Answer<Testimony> {
        if let Some((_, testimony)) = self.consensus.machine.digest_before_damage().filter(|(at, _)| *at == index) {
            return Answer::Known(testimony);
        }
        // Without that digest, the state and the checkpoint have been replaced since.
        let Answer::Known(in_memory) = self.testify(index) else { return Answer::Missing };

        match self.comparisons.replay_of(index) {
            Some(Replayed::Done(digest)) => Answer::Known(Testimony { digest, ..in_memory }),
            Some(Replayed::Failed) => Answer::Missing,
            Some(Replayed::Running) => Answer::Pending,
            None => {
                spawn(self.clone().replay(index, in_memory.digest));
                Answer::Pending
            }
        }
    }

    async fn replay(self: Arc<Self>, index: u64, in_memory: Digest) {
        let with_log = self.consensus.raft.with_state_machine(|machine| Box::pin(std::future::ready(machine.clone())));
        let replayed = match with_log.await {
            Ok(machine) => machine.replay_from_disk(index).await,
            Err(error) => Err(error.to_string()),
        };

        let group = self.id;
        match &replayed {
            Ok(digest) if *digest == in_memory => {
                tracing::info!(group, index, "this member's checkpoint and log lead to the data in its memory");
            }
            Ok(_) => {
                tracing::error!(group, index, "this member's checkpoint and log lead to other data than its memory has")
            }
            Err(obstacle) => tracing::warn!(
                group,
                index,
                obstacle,
                "cannot replay this member's checkpoint and log for a dispute. Restart the member, which replays them too"
            ),
        }
        self.comparisons.end_replay(index, replayed.map_or(Replayed::Failed, Replayed::Done));
    }
}

/// Returns the digest of the member that the operator has chosen.
fn trusted_digest(tally: &Tally, id: MemberId) -> Result<Digest, ChangeError> {
    let problem = match tally.answers.get(&id) {
        Some(Ok(testimony)) => return Ok(testimony.digest),
        Some(Err(why)) => format!("member {id} has reported no digest ({why})"),
        None => format!("member {id} has no copy of this data"),
    };
    Err(ChangeError::Refused(format!("{problem}; nothing was changed. Name a running member that has the right data")))
}
