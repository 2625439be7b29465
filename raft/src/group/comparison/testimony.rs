//! A replica's part in a comparison: it reports its digest, and acts on the verdict.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::answer::Answer;
use crate::codec::comparison::{ComparisonRequest, Digest, Standing, Testimony, Verdict, hex};
use crate::consensus::digests::DigestAt;
use crate::consensus::evidence::KeepError;
use crate::group::messages::outcome;
use crate::group::replica::Replica;
use crate::integrity::DisputedFile;
use crate::runtime::spawn;

impl Replica {
    /// Answers a request of another member, or of this one.
    pub(crate) async fn answer_about_comparison(self: &Arc<Self>, request: ComparisonRequest) -> Bytes {
        let mut out = BytesMut::new();
        match request {
            ComparisonRequest::Testify { index } => self.testify(index).put(&mut out, Testimony::put),
            ComparisonRequest::Replay { index } => self.testify_by_replay(index).put(&mut out, Testimony::put),
            ComparisonRequest::Standing => self.standing().put(&mut out, Standing::put),
            ComparisonRequest::Judge { index, verdict } => {
                self.accept_verdict(index, verdict).await;
                out.put_u8(outcome::DONE);
            }
            ComparisonRequest::Schedule { after } => {
                self.comparisons.schedule(after);
                out.put_u8(outcome::DONE);
            }
        }
        out.freeze()
    }

    pub(super) fn testify(&self, index: u64) -> Answer<Testimony> {
        let machine = &self.consensus.machine;
        // A copy voids the digests before it changes the standing. So in this order, no copy appears as independent.
        let standing = machine.independence().standing();
        let applied = machine.applied_index().unwrap_or(0);

        match machine.digest_at(index) {
            DigestAt::Known(digest) => Answer::Known(Testimony { digest, standing }),
            DigestAt::Pending if applied >= index => Answer::Pending,
            // The snapshot makes this replica a copy, which asks for a comparison of its own.
            DigestAt::Pending if self.consensus.requests.snapshots.is_receiving() => Answer::Missing,
            DigestAt::Pending => Answer::Behind { applied },
            DigestAt::Missing => Answer::Missing,
        }
    }

    fn standing(&self) -> Answer<Standing> {
        let consensus = &self.consensus;
        let is_being_replaced = consensus.is_damaged() || consensus.requests.snapshots.is_receiving();

        if is_being_replaced || consensus.machine.applied_index().is_none() {
            Answer::Missing
        } else if consensus.machine.integrity().has_unkept_dispute() {
            Answer::Pending
        } else {
            Answer::Known(consensus.machine.independence().standing())
        }
    }

    /// Acts on the verdict about the state after the entry `index`.
    pub(crate) async fn accept_verdict(self: &Arc<Self>, index: u64, verdict: Verdict) {
        let machine = &self.consensus.machine;
        // Without that digest, the state has been replaced since.
        let DigestAt::Known(own) = machine.digest_at(index) else { return };
        // A dispute that has begun or ended meanwhile overrides the verdict.
        if machine.has_ruling_after(index) || machine.dispute().is_some() && verdict != Verdict::Disputed {
            return;
        }

        match verdict {
            Verdict::Confirmed => {
                machine.integrity().end_dispute();
                machine.independence().confirm(index).await;
            }
            Verdict::Outvoted(right) if right != own => self.give_up_state(index, own, right).await,
            Verdict::Outvoted(_) => {}
            Verdict::Disputed => {
                if machine.integrity().begin_dispute() {
                    spawn(self.clone().keep_disputed_state());
                }
            }
        }
    }

    async fn give_up_state(&self, index: u64, own: Digest, right: Digest) {
        let reason = format!(
            "at entry {index}, the data of a majority of the voters has the digest {}, but that of this member has {}",
            hex(&right),
            hex(&own)
        );
        self.comparisons.note_outvoted(index, right);

        let standing = self.consensus.machine.independence().standing();
        self.consensus.health.report_damage(reason, standing.into()).await;
    }

    /// Writes the present state to a file. A removal of this replica waits for that.
    async fn keep_disputed_state(self: Arc<Self>) {
        let machine = &self.consensus.machine;
        let Some(exhibit) = machine.present_state(&self.consensus.raft).await else {
            return machine.integrity().end_keeping(DisputedFile::Unkept);
        };

        // An unreadable state has reported its damage itself.
        let kept = machine.keep_disputed_state(exhibit).await;
        if let Err(KeepError::Disk(error)) = &kept {
            tracing::error!(
                group = self.id, %error,
                "cannot keep this member's disputed data in a file; the next comparison retries. Free disk space"
            );
        }
        machine.integrity().end_keeping(if kept.is_ok() { DisputedFile::Kept } else { DisputedFile::Unkept });
    }
}
