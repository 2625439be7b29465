//! Compares the replicas before a removal that could leave only copies of one silently damaged state.
//!
//! Two independent states are not both wrong after one fault, so a removal that leaves two needs no comparison. Otherwise it waits
//! for one. That either confirms the copies, or makes each replica keep its state in a file. The removal goes on in both cases: it is
//! how an operator ends a dispute.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{sleep, timeout};

use super::{ASK_EVERY, Answer, decode_answer};
use crate::codec::comparison::{ComparisonRequest, Standing};
use crate::error::ChangeError;
use crate::group::replica::Replica;
use crate::runtime::Instant;
use crate::types::MemberId;

/// How long a replica may take to report its standing. A silent one does not hold up the removal.
const STANDING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one attempt to remove a member waits. The comparison goes on afterwards.
const PATIENCE: Duration = Duration::from_secs(5);

impl Replica {
    /// Waits until the removal of a replica cannot lose the last right state in silence. Leader only.
    pub(crate) async fn compare_before_removal(self: &Arc<Self>, id: MemberId) -> Result<(), ChangeError> {
        #[cfg(madsim)]
        if mutants::on(Mutant::RemovalBeforeComparison) {
            return Ok(());
        }
        // The operator has turned comparisons off.
        if self.limits.check_interval.is_zero() {
            return Ok(());
        }

        let deadline = Instant::now() + PATIENCE;
        while self.removal_must_wait(id).await {
            if Instant::now() >= deadline {
                return Err(ChangeError::Refused(format!(
                    "group {} is comparing member {id} with replicas that have copied their data lately. Try again when \
                     'quorate check' has ended",
                    self.id
                )));
            }
            sleep(ASK_EVERY).await;
            self.leading()?;
        }
        Ok(())
    }

    /// Returns whether the removal needs a comparison, or a file that the replica is still writing. Schedules that comparison.
    async fn removal_must_wait(self: &Arc<Self>, id: MemberId) -> bool {
        let newest_copy = self.newest_doubtful_copy(id).await;
        let Some(since) = newest_copy else { return false };

        match self.ask_standing(id).await {
            // A replica that is dead or damaged has no state to lose.
            Answer::Missing => false,
            Answer::Pending => true,
            Answer::Known(_) if self.comparisons.has_compared(id, since) => false,
            Answer::Known(_) => {
                self.comparisons.schedule_urgently();
                true
            }
        }
    }

    /// Returns the position of the newest copy among the other replicas, unless two of them are independent.
    async fn newest_doubtful_copy(self: &Arc<Self>, leaving: MemberId) -> Option<u64> {
        let membership = self.consensus.metrics().membership_config;
        let remaining: Vec<MemberId> = membership.nodes().map(|(id, _)| *id).filter(|id| *id != leaving).collect();
        let mut answers: FuturesUnordered<_> = remaining.into_iter().map(|id| self.ask_standing(id)).collect();

        let mut independent = 0;
        let mut newest_copy = None;
        while let Some(answer) = answers.next().await {
            match answer {
                Answer::Known(Standing::Independent) => independent += 1,
                Answer::Known(Standing::Copy { since }) => newest_copy = newest_copy.max(Some(since)),
                // This replica is keeping a disputed state. The leaving one may be doing so too, which is worth the question.
                Answer::Pending => newest_copy = newest_copy.max(Some(0)),
                Answer::Missing => {}
            }
            if independent >= 2 {
                return None;
            }
        }
        newest_copy
    }

    async fn ask_standing(self: &Arc<Self>, id: MemberId) -> Answer<Standing> {
        match timeout(STANDING_TIMEOUT, self.ask_about_comparison(id, ComparisonRequest::Standing)).await {
            Ok(Ok(answer)) => decode_answer(answer, |reader| Standing::read(reader).ok()),
            _ => Answer::Missing,
        }
    }
}
