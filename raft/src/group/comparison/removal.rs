//! Compares the replicas before a removal that could leave only copies of one silently damaged state.
//!
//! Two independent states are not both wrong after one fault, so a removal that leaves two needs no comparison.
//! Otherwise it waits for one. That either confirms the copies, or makes each replica keep its state in a file. The
//! removal goes on in both cases, because a machine may have to leave during a dispute.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{sleep, timeout};

use super::ASK_EVERY;
use super::answer::{Answer, is_of_earlier_version};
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
#[derive(Debug, PartialEq, Eq)]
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

/// What a replica reports about its state.
#[derive(Clone, Copy)]
enum Report {
    Standing(Standing),
    /// Its member runs a version before 0.7.0, which does not know whether its state is a copy.
    EarlierVersion,
    /// Its state is disputed, and not in a file yet.
    UnkeptDispute,
    /// It is dead, damaged or empty.
    NoState,
}

impl Report {
    /// Reads the answer to [`ComparisonRequest::Standing`].
    fn read(answer: Bytes) -> Self {
        if is_of_earlier_version(&answer) {
            return Self::EarlierVersion;
        }
        match Answer::read(answer, Standing::read) {
            Answer::Known(standing) => Self::Standing(standing),
            Answer::Pending => Self::UnkeptDispute,
            Answer::Missing | Answer::Behind { .. } => Self::NoState,
        }
    }

    /// Returns what the removal of this replica may have to wait for.
    fn possible_wait(self) -> Option<Wait> {
        match self {
            Self::Standing(_) => Some(Wait::Comparison),
            Self::UnkeptDispute => Some(Wait::File),
            // An earlier version keeps no file, whatever a comparison finds.
            Self::EarlierVersion | Self::NoState => None,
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
        if leaving.possible_wait()? == Wait::File {
            return Some(Wait::File);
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
                Report::Standing(Standing::Independent) => independent += 1,
                Report::Standing(Standing::Copy { since }) => newest_copy = newest_copy.max(Some(since)),
                // An earlier version may have a copy of unknown age, so any comparison will do.
                Report::EarlierVersion => newest_copy = newest_copy.or(Some(0)),
                // A disputed replica does not say whether it is a copy. Its dispute has included all that responded
                // then.
                Report::UnkeptDispute | Report::NoState => {}
            }
            if independent >= 2 {
                return None;
            }
        }
        newest_copy
    }

    /// Returns those of these replicas that report an unconfirmed copy.
    pub(crate) async fn known_copies(self: &Arc<Self>, ids: Vec<MemberId>) -> Vec<MemberId> {
        let ask = async |id: MemberId| {
            matches!(self.ask_standing(id).await, Report::Standing(Standing::Copy { .. })).then_some(id)
        };
        join_all(ids.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    async fn ask_standing(self: &Arc<Self>, id: MemberId) -> Report {
        match timeout(STANDING_TIMEOUT, self.ask_about_comparison(id, ComparisonRequest::Standing)).await {
            Ok(Ok(answer)) => Report::read(answer),
            _ => Report::NoState,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::group::messages::{MALFORMED, outcome};

    fn wait_after(answer: Answer<Standing>) -> Option<Wait> {
        let mut bytes = BytesMut::new();
        answer.put(&mut bytes, Standing::put);
        Report::read(bytes.freeze()).possible_wait()
    }

    #[test]
    fn a_copy_from_before_the_first_entry_does_not_pass_for_an_earlier_version() {
        assert_eq!(wait_after(Answer::Known(Standing::Copy { since: 0 })), Some(Wait::Comparison));

        let of_earlier_version = [&[outcome::REJECTED][..], MALFORMED].concat();
        assert_eq!(Report::read(of_earlier_version.into()).possible_wait(), None);
    }

    #[test]
    fn only_a_replica_with_a_state_holds_up_its_removal() {
        assert_eq!(wait_after(Answer::Known(Standing::Independent)), Some(Wait::Comparison));
        assert_eq!(wait_after(Answer::Pending), Some(Wait::File));
        assert_eq!(wait_after(Answer::Missing), None);
    }
}
