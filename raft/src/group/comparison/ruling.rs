//! Decides from the digests and the replays of a comparison whether a dispute can end.
//!
//! A replica *vouches* for the digest of its replay if some replica has that state in memory, and otherwise for its
//! own. So a replay that contradicts its replica's memory changes sides. One that agrees adds no weight, because the
//! checkpoint may hold the damage.
//!
//! Invariant: some replica has the right digest in memory, so the losers have a source for their repairs.

use std::collections::BTreeMap;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::tally::Tally;
use crate::codec::comparison::{Digest, Standing, Testimony};
use crate::codec::dispute::{Dispute, Ruling};
use crate::types::MemberId;

/// The evidence of one comparison in an open dispute.
pub(super) struct Hearing<'a> {
    pub(super) dispute: &'a Dispute,
    pub(super) tally: &'a Tally,
    pub(super) replays: BTreeMap<MemberId, Testimony>,
}

impl Hearing<'_> {
    /// Returns the digest that the evidence proves right.
    pub(super) fn right_digest(&self) -> Option<Digest> {
        // Such a party may have the right state, or return with the wrong one.
        if self.silent_parties().next().is_some() {
            return None;
        }

        let mut vouched = Tally { voters: self.tally.voters.clone(), answers: self.tally.answers.clone() };
        let is_in_memory = |digest| self.tally.testimonies().any(|(_, testimony)| testimony.digest == digest);
        for (id, replay) in self.replays.iter().filter(|(_, replay)| is_in_memory(replay.digest)) {
            vouched.answers.insert(*id, Ok(*replay));
        }

        vouched.independent_majority().or_else(|| self.agreement_of_parties(&vouched))
    }

    /// Returns the digest for which all replicas vouch, if no party has left or taken another replica's state. Then
    /// only their own disks can have ended the difference, in a replay or a restart.
    fn agreement_of_parties(&self, vouched: &Tally) -> Option<Digest> {
        let has_own_state = |id: &MemberId| match vouched.answers.get(id) {
            Some(Ok(Testimony { standing: Standing::Independent, .. })) => true,
            Some(Ok(Testimony { standing: Standing::Copy { since }, .. })) => *since < self.dispute.index,
            Some(Err(_)) | None => false,
        };
        let are_parties_unchanged = self.dispute.parties.iter().all(has_own_state);
        #[cfg(madsim)]
        let are_parties_unchanged = are_parties_unchanged || mutants::on(Mutant::AgreementEndsDispute);

        let (_, testimony) = vouched.testimonies().next()?;
        (are_parties_unchanged && !vouched.has_differences()).then_some(testimony.digest)
    }

    /// Returns the ruling for a digest. Silent parties lose too, which happens only by the operator's choice.
    pub(super) fn ruling(&self, index: u64, right: Digest) -> Ruling {
        assert!(
            self.tally.testimonies().any(|(_, testimony)| testimony.digest == right),
            "invariant: a dispute ends in favor of a state that some replica has"
        );
        let differing = self.tally.testimonies().filter(|(_, testimony)| testimony.digest != right).map(|(id, _)| id);
        Ruling { index, right, losers: differing.chain(self.silent_parties()).collect() }
    }

    /// The parties that still have a replica, and have reported no digest.
    fn silent_parties(&self) -> impl Iterator<Item = MemberId> {
        self.dispute.parties.iter().copied().filter(|id| self.tally.answers.get(id).is_some_and(Result::is_err))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a voter: upper case for an independent state, lower case for a copy from before the dispute, `*`
    /// for a later copy of A, `-` for no answer, and `w` for a witness. The members below `parties` are the parties.
    fn winner(memories: &str, replays: &str, parties: u64) -> Option<char> {
        let testimony = |letter: u8| match letter {
            b'-' | b'w' => None,
            b'*' => Some(Testimony { digest: [b'A'; 16], standing: Standing::Copy { since: 10 } }),
            b'a'..=b'z' => {
                Some(Testimony { digest: [letter.to_ascii_uppercase(); 16], standing: Standing::Copy { since: 9 } })
            }
            _ => Some(Testimony { digest: [letter; 16], standing: Standing::Independent }),
        };
        let copies = (0..).zip(memories.bytes()).filter(|(_, letter)| *letter != b'w');
        let tally = Tally {
            voters: (0..memories.len() as u64).collect(),
            answers: copies.map(|(id, letter)| (id, testimony(letter).ok_or_else(String::new))).collect(),
        };
        let dispute = Dispute { index: 10, parties: (0..parties).collect() };
        let replays = (0..).zip(replays.bytes()).filter_map(|(id, letter)| Some((id, testimony(letter)?))).collect();

        Hearing { dispute: &dispute, tally: &tally, replays }.right_digest().map(|digest| char::from(digest[0]))
    }

    #[test]
    fn a_replay_that_contradicts_its_memory_decides() {
        assert_eq!(winner("ABw", "AA", 2), Some('A'));
        assert_eq!(winner("aBw", "-A", 2), Some('A'));
        assert_eq!(winner("ABb", "AAb", 3), Some('A'));
        assert_eq!(winner("Ab-", "AbA", 2), Some('A'), "the third has found its damage by itself");
    }

    #[test]
    fn a_checkpoint_with_the_damage_decides_nothing() {
        assert_eq!(winner("ABw", "AB", 2), None);
        assert_eq!(winner("ABw", "-B", 2), None);
        assert_eq!(winner("ABb", "ABb", 3), None);
        assert_eq!(winner("ABw", "CC", 2), None, "no replica could supply that state");
    }

    #[test]
    fn agreement_decides_only_while_each_party_has_its_own_state() {
        assert_eq!(winner("Aaw", "", 2), Some('A'));
        assert_eq!(winner("A*w", "", 2), None);
        assert_eq!(winner("A", "", 2), None, "the other party was removed");
        assert_eq!(winner("A-A", "", 2), None, "the silent party may return with another state");
    }
}
