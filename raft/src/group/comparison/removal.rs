//! Compares the replicas before a removal that could leave only copies of one silently damaged state.
//!
//! Two independent states are not both wrong after one fault, so a removal that leaves two needs no comparison. Otherwise it waits
//! for one. That either confirms the copies, or makes each replica keep its state in a file. The removal goes on in both cases: it is
//! how an operator ends a dispute.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{sleep, timeout};

use super::answer::{Answer, is_of_earlier_version};
use super::{ASK_EVERY, STANDING_OF_EARLIER_VERSIONS};
use crate::codec::comparison::{ComparisonRequest, Standing};
use crate::error::ChangeError;
use crate::group::replica::Replica;
use crate::runtime::Instant;
use crate::types::{GroupId, MemberId};

/// How long a replica may take to report its standing. A silent one does not hold up the removal.
const STANDING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one attempt to remove a member waits. The comparison goes on afterwards.
const PATIENCE: Duration = Duration::from_secs(5);

/// What a removal waits for.
enum Wait {
    Comparison,
    /// The leaving replica has not kept its disputed state yet.
    File,
}

impl Wait {
    fn describe(&self, group: GroupId, id: MemberId) -> String {
        match self {
            Self::Comparison => format!(
                "group {group} is comparing member {id} with replicas that have copied their data lately. Try again when \
                 'quorate check' has ended"
            ),
            Self::File => format!(
                "the data of group {group} on member {id} is disputed, and not kept in a file yet. Give that member disk space and \
                 run 'quorate check', or stop it to remove it anyway"
            ),
        }
    }
}

impl Replica {
    /// Waits until the removal of a replica cannot lose the last right state in silence. Leader only.
    pub(crate) async fn compare_before_removal(self: &Arc<Self>, id: MemberId) -> Result<(), ChangeError> {
        #[cfg(madsim)]
        if mutants::on(Mutant::RemovalBeforeComparison) {
            return Ok(());
        }

        let deadline = Instant::now() + PATIENCE;
        while let Some(wait) = self.wait_before_removal(id).await {
            if Instant::now() >= deadline {
                return Err(ChangeError::Refused(wait.describe(self.id, id)));
            }
            sleep(ASK_EVERY).await;
            self.leading()?;
        }
        Ok(())
    }

    /// Returns what the removal has to wait for, and schedules a comparison if it needs one.
    async fn wait_before_removal(self: &Arc<Self>, id: MemberId) -> Option<Wait> {
        let (leaving, newest_copy) = join(self.ask_standing(id), self.newest_doubtful_copy(id)).await;
        match leaving {
            // A member before 0.7.0 keeps no file, whatever a comparison finds.
            Answer::Known(STANDING_OF_EARLIER_VERSIONS) => return None,
            Answer::Known(_) => {}
            Answer::Pending => return Some(Wait::File),
            // A replica that is dead, damaged or empty has no state to lose.
            Answer::Missing | Answer::Behind { .. } => return None,
        }

        let are_comparisons_off = self.limits.check_interval.is_zero();
        if are_comparisons_off || self.comparisons.has_compared(id, newest_copy?) {
            return None;
        }
        self.comparisons.schedule_urgently();
        Some(Wait::Comparison)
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
                // A disputed replica does not say whether it is a copy. Its dispute has included all that responded then.
                Answer::Pending | Answer::Behind { .. } | Answer::Missing => {}
            }
            if independent >= 2 {
                return None;
            }
        }
        newest_copy
    }

    async fn ask_standing(self: &Arc<Self>, id: MemberId) -> Answer<Standing> {
        match timeout(STANDING_TIMEOUT, self.ask_about_comparison(id, ComparisonRequest::Standing)).await {
            Ok(Ok(answer)) if is_of_earlier_version(&answer) => Answer::Known(STANDING_OF_EARLIER_VERSIONS),
            Ok(Ok(answer)) => Answer::read(answer, Standing::read),
            _ => Answer::Missing,
        }
    }
}
