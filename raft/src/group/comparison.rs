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

mod answer;
pub(super) mod record;
mod removal;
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
use crate::codec::comparison::{ComparisonRequest, Digest, Standing, Testimony, Verdict, read_digest};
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
    /// The member's data equals that of the majority.
    Same,
    /// The member's data differs from that of the majority, so the member repairs it.
    Differs,
    /// Members differ, and no majority agrees, or that majority may have copied its data from a single replica.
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
    /// The digest that a majority of the voters has, in hexadecimal digits. Empty if no majority agrees.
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
        self.leading_replica()?.compare(Pace::Hurried).await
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
    async fn compare(self: &Arc<Self>, pace: Pace) -> Result<CheckReport, ChangeError> {
        let _running = self.comparisons.begin();
        let index = self.system_at(SystemCommand::Check { hurry: pace == Pace::Hurried }).await?;

        let membership = self.consensus.metrics().membership_config;
        let ask = async |id: MemberId| (id, self.await_testimony(id, index).await);
        // A witness has no digest, but counts among the voters. So two copies that differ are in a dispute.
        let ids: Vec<MemberId> =
            membership.nodes().filter(|(_, listed)| !listed.is_witness).map(|(id, _)| *id).collect();
        let answers = join_all(ids.into_iter().map(ask)).await;

        // No removal has to wait for these replicas any more, apart from their files.
        let stalled = answers.iter().filter(|(_, answer)| matches!(answer, Err(Silence::Stalled)));
        let mut examined: BTreeSet<MemberId> = stalled.map(|(id, _)| *id).collect();

        let answers = answers.into_iter().map(|(id, answer)| (id, answer.map_err(|silence| silence.reason())));
        let tally = Tally { voters: membership.voter_ids().collect(), answers: answers.collect() };
        let members = Vec::from_iter(tally.answers.iter().map(|(id, answer)| (*id, result_of(answer, &tally))));
        self.report(index, &members);

        let judge = async |(id, verdict): (MemberId, Option<Verdict>)| match verdict {
            Some(verdict) => self.send_verdict(id, index, verdict).await.then_some(id),
            None => Some(id),
        };
        examined.extend(join_all(tally.verdicts().into_iter().map(judge)).await.into_iter().flatten());
        self.comparisons.complete(index, examined);

        Ok(CheckReport { index, members, digest: tally.right_digest().map(|digest| hex(&digest)).unwrap_or_default() })
    }

    fn report(&self, index: u64, members: &[(MemberId, Comparison)]) {
        let counters = &self.consensus.counters;
        counters.checks.fetch_add(1, Relaxed);
        let of = |wanted: Comparison| {
            members.iter().filter(|(_, held)| *held == wanted).map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let odd = of(Comparison::Differs);
        let undecided = of(Comparison::Undecided);
        counters.check_differences.fetch_add(odd.len() as u64, Relaxed);
        if !odd.is_empty() {
            tracing::error!(group = self.id, index, members = ?odd, "the data of these members differs from the majority's: they repair it");
        } else if !undecided.is_empty() {
            counters.checks_undecided.fetch_add(1, Relaxed);
            tracing::error!(
                group = self.id, index, members = ?undecided,
                "members have different data, and no independent majority of the voters agrees, so none repairs it. Each keeps \
                 its data in a file that 'quorate status' names: compare these, and remove the members whose data is wrong"
            );
        } else {
            tracing::debug!(group = self.id, index, "all members that responded have the same data");
            counters.check_good.fetch_max(index + 1, Relaxed);
        }
    }

    /// Asks a member for its digest until it has computed it.
    async fn await_testimony(self: &Arc<Self>, id: MemberId, index: u64) -> Result<Testimony, Silence> {
        let deadline = Instant::now() + DIGEST_TIMEOUT;
        let mut last_answer = Instant::now();
        let mut last_progress = Instant::now();
        let mut last_applied = 0;

        loop {
            match self.ask_for_testimony(id, index).await {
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

    /// Returns those of these replicas that had the digest by which this one was last outvoted.
    pub(super) async fn known_to_be_right(self: &Arc<Self>, ids: Vec<MemberId>) -> Vec<MemberId> {
        let Some((index, right)) = self.comparisons.outvoted_by() else { return Vec::new() };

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
fn result_of(answer: &Result<Testimony, String>, tally: &Tally) -> Comparison {
    match answer.as_ref().map(|testimony| tally.verdict(testimony.digest)) {
        Ok(Some(Verdict::Confirmed) | None) => Comparison::Same,
        Ok(Some(Verdict::Outvoted(_))) => Comparison::Differs,
        Ok(Some(Verdict::Disputed)) => Comparison::Undecided,
        Err(why) => Comparison::Unknown(why.clone()),
    }
}

fn hex(digest: &Digest) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
