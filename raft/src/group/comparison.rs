//! Compares the data of all members: a digest of the state at one position of the log.
//!
//! The leader writes an entry that marks a position. Each member that applies it computes a digest of its state there
//! (`consensus/digests.rs`), and the leader asks for all of them. Then it sends each member a verdict.
//!
//! | file | job |
//! |---|---|
//! | `schedule.rs`, `record.rs` | decide when the leader compares |
//! | `removal.rs` | makes a removal wait for a comparison, if only copies might remain |
//! | `tally.rs` | decides which state is right, if the digests show that |
//! | `testimony.rs` | answers the leader; an outvoted replica repairs itself, and a disputed one keeps its state in a file |
//! | `dispute.rs` | stops the service while the digests do not show that, and has the replicas replay their disks |
//! | `ruling.rs` | decides from these replays which state is right |

mod answer;
mod dispute;
pub(super) mod record;
mod removal;
mod ruling;
mod schedule;
mod tally;
mod testimony;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use self::answer::{Answer, is_of_earlier_version};
pub(crate) use self::schedule::watch;
use self::tally::Tally;
use super::Group;
use super::messages::GroupRequest;
use super::replica::Replica;
use crate::codec::comparison::{ComparisonRequest, Digest, Standing, Testimony, Verdict, hex, read_digest};
use crate::codec::system::SystemCommand;
use crate::error::{CallError, ChangeError};
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::types::MemberId;

/// The pause between two questions to a member that still computes its digest. No message announces the end of that
/// work.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// How long the leader waits for a member that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the leader waits for a member that still computes its digest.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long the leader waits for a member that is behind, and applies no entry.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A member's result in a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The member's data is right: it equals that of the majority, or has won a dispute.
    Same,
    /// The member's data differs from the right data, so the member repairs it.
    Differs,
    /// Members have differed, and nothing shows which data is right.
    Undecided,
    /// The member did not answer, or has no digest at that log position.
    Unknown(String),
}

/// The result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// The compared position in the log.
    pub index: u64,
    /// The result of each member.
    pub members: Vec<(MemberId, Comparison)>,
    /// The digest of the right data, in hexadecimal digits. Empty if that is not known.
    pub digest: String,
}

impl CheckReport {
    /// Returns whether all members answered and have the same data.
    pub fn all_same(&self) -> bool {
        self.members.iter().all(|(_, held)| *held == Comparison::Same)
    }
}

/// How the replicas compute their digests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// With pauses, and mostly from the chunks that have changed.
    Background,
    /// A caller waits, so they read all chunks without pauses.
    Hurried,
}

/// Why a replica has reported no digest.
enum Silence {
    /// It responds, but applies no entries. So another comparison would not get its digest either.
    Stalled,
    Other(String),
}

impl Silence {
    fn reason(&self) -> String {
        match self {
            Self::Stalled => format!("it responds, but has applied no entry for {} s", STALL_TIMEOUT.as_secs()),
            Self::Other(reason) => reason.clone(),
        }
    }
}

impl Group {
    /// Compares the data of all members now. Leader only.
    pub async fn check(&self) -> Result<CheckReport, ChangeError> {
        self.leading_replica()?.compare(Pace::Hurried, None).await
    }

    /// Ends a dispute in favor of one member's data. Each replica that differs keeps its state in a file, and repairs
    /// itself. Leader only.
    pub async fn end_dispute(&self, trusted: MemberId) -> Result<CheckReport, ChangeError> {
        self.leading_replica()?.compare(Pace::Hurried, Some(trusted)).await
    }

    /// Returns whether this member's replica knows of an open dispute.
    pub fn is_disputed(&self) -> bool {
        self.handle.with(|replica| replica.consensus.machine.dispute().is_some()) == Some(true)
    }

    /// Returns whether this member has a replica whose state is no unconfirmed copy of another one.
    #[doc(hidden)]
    pub fn is_independent(&self) -> bool {
        self.handle.with(|replica| replica.consensus.machine.independence().standing()) == Some(Standing::Independent)
    }

    /// Records that the next entry adds data which may come from another member. Call this while the replica
    /// [prepares](crate::StateMachine::prepare) that entry.
    #[doc(hidden)]
    pub async fn note_copied_data(&self) {
        // The replica may apply entries shortly before it is attached.
        let replica = self.leadership().find(|| self.handle.replica()).await;
        let machine = &replica.consensus.machine;

        if let Err(error) = machine.note_copy(machine.applied_index().unwrap_or(0)).await {
            replica.consensus.health.fail(format!("cannot record that a replica has copied data: {error}"));
        }
    }
}

impl Replica {
    /// `trusted` is the operator's choice in an open dispute.
    async fn compare(self: &Arc<Self>, pace: Pace, trusted: Option<MemberId>) -> Result<CheckReport, ChangeError> {
        let _running = self.comparisons.begin();
        let index = self.system_at(SystemCommand::Check { hurry: pace == Pace::Hurried }).await?;
        let machine = &self.consensus.machine;
        if trusted.is_some() && machine.dispute().is_none() {
            let why = if machine.supports_disputes() {
                "the data is not disputed; nothing was changed"
            } else {
                "some member runs a version without disputes; nothing was changed. Upgrade all members, and run 'quorate check'"
            };
            return Err(ChangeError::Refused(why.into()));
        }

        let membership = self.consensus.metrics().membership_config;
        let ask = async |id: MemberId| (id, self.await_answer(|| self.ask_for_testimony(id, index)).await);
        // A witness has no digest, but counts among the voters. So two copies that differ are in a dispute.
        let ids: Vec<MemberId> =
            membership.nodes().filter(|(_, listed)| !listed.is_witness).map(|(id, _)| *id).collect();
        let answers = join_all(ids.into_iter().map(ask)).await;

        // No removal has to wait for these replicas any more, apart from their files.
        let stalled = answers.iter().filter(|(_, answer)| matches!(answer, Err(Silence::Stalled)));
        let mut examined: BTreeSet<MemberId> = stalled.map(|(id, _)| *id).collect();

        let answers = answers.into_iter().map(|(id, answer)| (id, answer.map_err(|silence| silence.reason())));
        let tally = Tally { voters: membership.voter_ids().collect(), answers: answers.collect() };

        let is_dispute = machine.dispute().is_some() || tally.is_undecided() && machine.supports_disputes();
        let report = if is_dispute || trusted.is_some() {
            let (right, informed) = self.arbitrate(index, &tally, trusted).await?;
            examined.extend(informed);
            let verdict = |digest| match right {
                Some(right) if right == digest => Verdict::Confirmed,
                Some(right) => Verdict::Outvoted(right),
                None => Verdict::Disputed,
            };
            self.report(index, &tally, right, |digest| Some(verdict(digest)))
        } else {
            let report = self.report(index, &tally, tally.right_digest(), |digest| tally.verdict(digest));
            examined.extend(self.send_verdicts(index, tally.verdicts()).await);
            report
        };

        self.comparisons.complete(index, examined);
        Ok(report)
    }

    /// Returns the members that have got their verdict, or need none.
    async fn send_verdicts(self: &Arc<Self>, index: u64, verdicts: Vec<(MemberId, Option<Verdict>)>) -> Vec<MemberId> {
        let judge = async |(id, verdict): (MemberId, Option<Verdict>)| match verdict {
            Some(verdict) => self.send_verdict(id, index, verdict).await.then_some(id),
            None => Some(id),
        };
        join_all(verdicts.into_iter().map(judge)).await.into_iter().flatten().collect()
    }

    /// Logs and counts the result of a comparison, and returns it for the operator.
    fn report(
        &self,
        index: u64,
        tally: &Tally,
        right: Option<Digest>,
        verdict: impl Fn(Digest) -> Option<Verdict>,
    ) -> CheckReport {
        let members = Vec::from_iter(tally.answers.iter().map(|(id, answer)| (*id, result_of(answer, &verdict))));
        let counters = &self.consensus.counters;
        counters.checks.fetch_add(1, Relaxed);
        let of = |wanted: Comparison| {
            members.iter().filter(|(_, held)| *held == wanted).map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let odd = of(Comparison::Differs);
        let undecided = of(Comparison::Undecided);
        counters.check_differences.fetch_add(odd.len() as u64, Relaxed);
        if !odd.is_empty() {
            tracing::error!(group = self.id, index, members = ?odd, "the data of these members is wrong: they repair it");
        } else if !undecided.is_empty() {
            counters.checks_undecided.fetch_add(1, Relaxed);
            tracing::error!(
                group = self.id, index, members = ?undecided,
                "members have different data, and nothing shows which is right, so none repairs it. Each keeps its data in a \
                 file that 'quorate status' names: compare these, and name a right member with 'quorate check --trust'"
            );
        } else {
            tracing::debug!(group = self.id, index, "all members that responded have the same data");
            counters.check_good.fetch_max(index + 1, Relaxed);
        }

        CheckReport { index, members, digest: right.map(|digest| hex(&digest)).unwrap_or_default() }
    }

    /// Asks a member for a digest until it has computed it.
    async fn await_answer<F>(&self, ask: impl Fn() -> F) -> Result<Testimony, Silence>
    where
        F: Future<Output = Result<Answer<Testimony>, CallError>>,
    {
        let deadline = Instant::now() + DIGEST_TIMEOUT;
        let mut last_answer = Instant::now();
        let mut last_progress = Instant::now();
        let mut last_applied = 0;

        loop {
            match ask().await {
                Ok(Answer::Known(testimony)) => return Ok(testimony),
                Ok(Answer::Missing) => return Err(Silence::Other("it has no digest at that position".into())),
                Ok(Answer::Pending) => last_answer = Instant::now(),
                Ok(Answer::Behind { applied }) => {
                    last_answer = Instant::now();
                    if std::mem::replace(&mut last_applied, applied) != applied {
                        last_progress = last_answer;
                    } else if last_progress.elapsed() >= STALL_TIMEOUT {
                        return Err(Silence::Stalled);
                    }
                }
                Err(error) if last_answer.elapsed() >= ANSWER_TIMEOUT => return Err(Silence::Other(error.to_string())),
                Err(_) => {}
            }

            if Instant::now() >= deadline {
                let minutes = DIGEST_TIMEOUT.as_secs() / 60;
                let reason = format!("it responds, but had not computed its digest after {minutes} minutes");
                return Err(Silence::Other(reason));
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    async fn ask_for_testimony(self: &Arc<Self>, id: MemberId, index: u64) -> Result<Answer<Testimony>, CallError> {
        let answer = self.ask_about_comparison(id, ComparisonRequest::Testify { index }).await?;
        if !is_of_earlier_version(&answer) {
            return Ok(Answer::read(answer, Testimony::read));
        }

        let answer = self.call_replica(id, GroupRequest::Digest(index)).await?;
        // A member before 0.7.0 does not know whether its state is a copy, so the tally must count it as one.
        let standing = Standing::Copy { since: 0 };
        Ok(Answer::read(answer, |reader| Ok(Testimony { digest: read_digest(reader)?, standing })))
    }

    /// Returns whether the verdict has arrived.
    async fn send_verdict(self: &Arc<Self>, id: MemberId, index: u64, verdict: Verdict) -> bool {
        let sent = match (self.ask_about_comparison(id, ComparisonRequest::Judge { index, verdict }).await, verdict) {
            (Ok(answer), Verdict::Outvoted(right)) if is_of_earlier_version(&answer) => {
                self.call_replica(id, GroupRequest::Verdict(index, right)).await
            }
            (sent, _) => sent,
        };

        if let Err(error) = &sent {
            tracing::warn!(
                group = self.id,
                member = id,
                %error,
                "cannot send a member the result of a comparison; the next comparison will retry"
            );
        }
        sent.is_ok()
    }

    /// Returns those of these replicas that had the digest which this one should have had at its last difference.
    pub(super) async fn known_to_be_right(self: &Arc<Self>, ids: Vec<MemberId>) -> Vec<MemberId> {
        let machine = &self.consensus.machine;
        let ruled = machine.last_ruling().map(|ruling| ruling.right);
        let remembered = machine.digest_before_damage().map(|(index, testimony)| (index, testimony.digest));
        let Some((index, right)) = self.comparisons.outvoted_by().max(ruled).max(remembered) else { return Vec::new() };

        let ask = async |id: MemberId| match self.ask_for_testimony(id, index).await {
            Ok(Answer::Known(testimony)) if testimony.digest == right => Some(id),
            _ => None,
        };
        join_all(ids.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Sends a request to any replica, including this one.
    async fn ask_about_comparison(
        self: &Arc<Self>,
        id: MemberId,
        request: ComparisonRequest,
    ) -> Result<Bytes, CallError> {
        if id == self.me.member {
            return Ok(self.answer_about_comparison(request).await);
        }
        self.call_replica(id, GroupRequest::Comparison(request)).await
    }

    async fn call_replica(&self, id: MemberId, request: GroupRequest) -> Result<Bytes, CallError> {
        self.transport.call(id, GROUPS, request.encode(self.id), ANSWER_TIMEOUT).await
    }
}

/// Returns a member's result for the operator.
fn result_of(answer: &Result<Testimony, String>, verdict: impl Fn(Digest) -> Option<Verdict>) -> Comparison {
    match answer.as_ref().map(|testimony| verdict(testimony.digest)) {
        Ok(Some(Verdict::Confirmed) | None) => Comparison::Same,
        Ok(Some(Verdict::Outvoted(_))) => Comparison::Differs,
        Ok(Some(Verdict::Disputed)) => Comparison::Undecided,
        Err(why) => Comparison::Unknown(why.clone()),
    }
}
