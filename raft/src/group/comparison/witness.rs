//! A replica's part in a comparison: it reports its digest, and acts on the verdict.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::hex;
use crate::codec::comparison::{ComparisonRequest, Digest, Standing, Testimony, Verdict};
use crate::consensus::digests::DigestAt;
use crate::consensus::evidence::{Exhibit, KeepError};
use crate::consensus::health::Suspect;
use crate::group::messages::outcome;
use crate::group::replica::Replica;
use crate::integrity::Dispute;
use crate::runtime::spawn;

impl Replica {
    /// Answers a request of another member, or of this one.
    pub(crate) async fn answer_about_comparison(self: &Arc<Self>, request: ComparisonRequest) -> Bytes {
        let machine = &self.consensus.machine;
        let mut out = BytesMut::new();
        out.put_u8(outcome::DONE);

        match request {
            ComparisonRequest::Testify { index } => {
                // A copy voids the digests before it changes the standing. So in this order, no copy appears as independent.
                let standing = machine.independence().standing();
                match machine.digest_at(index) {
                    DigestAt::Known(digest) => Testimony { digest, standing }.put(&mut out),
                    DigestAt::Pending => return Bytes::from_static(&[outcome::NOT_YET]),
                    DigestAt::Missing => return Bytes::from_static(&[outcome::REJECTED]),
                }
            }
            ComparisonRequest::Judge { index, verdict } => self.accept_verdict(index, verdict).await,
            ComparisonRequest::Schedule { after } => self.comparisons.schedule(after),
            ComparisonRequest::Standing if self.consensus.is_damaged() => {
                return Bytes::from_static(&[outcome::REJECTED]);
            }
            ComparisonRequest::Standing if machine.integrity().is_keeping_disputed_state() => {
                return Bytes::from_static(&[outcome::NOT_YET]);
            }
            ComparisonRequest::Standing => machine.independence().standing().put(&mut out),
        }
        out.freeze()
    }

    /// Acts on the verdict about the state after the entry `index`.
    pub(crate) async fn accept_verdict(self: &Arc<Self>, index: u64, verdict: Verdict) {
        let machine = &self.consensus.machine;
        // Without that digest, the state has been replaced since.
        let DigestAt::Known(own) = machine.digest_at(index) else { return };

        match verdict {
            Verdict::Confirmed => {
                machine.integrity().end_dispute();
                machine.independence().confirm(index).await;
            }
            Verdict::Outvoted(right) if right != own => self.give_up_state(index, own, right).await,
            Verdict::Outvoted(_) => {}
            Verdict::Disputed => {
                if machine.integrity().begin_dispute() {
                    self.keep_disputed_state().await;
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

        let suspect = match self.consensus.machine.independence().standing() {
            Standing::Independent => Suspect::ThisMember,
            Standing::Copy { .. } => Suspect::Source,
        };
        self.consensus.health.report_damage(reason, suspect).await;
    }

    /// Takes a view at once, and writes it in the background. That ends even if the replica is removed meanwhile.
    async fn keep_disputed_state(&self) {
        let machine = self.consensus.machine.clone();
        let trust = machine.integrity().trust();
        let snapshot = self.consensus.raft.get_snapshot().await.ok().flatten();
        let exhibit = snapshot.and_then(|snapshot| {
            let last = snapshot.meta.last_log_id?;
            Some(Exhibit { last, view: snapshot.snapshot.view? })
        });
        let Some(exhibit) = exhibit.filter(|_| machine.integrity().holds(trust)) else {
            return machine.integrity().end_keeping(Dispute::Unkept);
        };

        let group = self.id;
        spawn(async move {
            let kept = machine.keep_disputed_state(exhibit).await;
            // An unreadable state has reported its damage itself.
            if let Err(KeepError::Disk(error)) = &kept {
                tracing::error!(
                    group, %error,
                    "cannot keep this member's disputed data in a file; the next comparison retries. Free disk space"
                );
            }
            machine.integrity().end_keeping(if kept.is_ok() { Dispute::Kept } else { Dispute::Unkept });
        });
    }
}
