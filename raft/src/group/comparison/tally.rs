//! Decides from the digests of a comparison which state is right.
//!
//! A copy repeats the silent damage of its source, so equal digests alone prove nothing. A digest is *corroborated* if
//! two independent replicas have it: at least one of them is not the source of any given copy. It is also corroborated
//! if every replica has it, because no other state is left to protect.
//!
//! Invariant: a replica is outvoted only by a corroborated digest that a majority of the voters has.

use std::collections::{BTreeMap, BTreeSet};

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::codec::comparison::{Digest, Standing, Testimony, Verdict};
use crate::types::MemberId;

/// The answers of all replicas in one comparison.
pub(super) struct Tally {
    pub(super) voters: BTreeSet<MemberId>,
    /// The testimony of each replica, including learners, or why it has none.
    pub(super) answers: BTreeMap<MemberId, Result<Testimony, String>>,
}

impl Tally {
    /// Returns the verdict for a replica that has reported this digest. `None` if nothing contradicts its state, and
    /// nothing confirms it.
    pub(super) fn verdict(&self, digest: Digest) -> Option<Verdict> {
        match self.right_digest() {
            Some(right) if right != digest => {
                // The replica gives up its state for this verdict.
                assert!(
                    self.independent_holders(right) >= 2,
                    "invariant: a replica is outvoted only by a digest that two independent replicas have"
                );
                Some(Verdict::Outvoted(right))
            }
            None if self.has_differences() => Some(Verdict::Disputed),
            _ => self.is_corroborated(digest).then_some(Verdict::Confirmed),
        }
    }

    /// Returns the verdict for each replica that has reported a digest.
    pub(super) fn verdicts(&self) -> Vec<(MemberId, Option<Verdict>)> {
        self.answers.iter().filter_map(|(id, answer)| Some((*id, self.verdict(answer.as_ref().ok()?.digest)))).collect()
    }

    /// Returns the digest that a majority of the voters has, unless the replicas that differ from it may be right.
    pub(super) fn right_digest(&self) -> Option<Digest> {
        self.majority().filter(|majority| self.is_corroborated(*majority) || !self.has_differences())
    }

    /// Returns whether replicas differ, and the digests do not show which are right.
    pub(super) fn is_undecided(&self) -> bool {
        self.has_differences() && self.right_digest().is_none()
    }

    /// Returns the digest that a majority of the voters has, if two independent replicas have it.
    pub(super) fn independent_majority(&self) -> Option<Digest> {
        self.majority().filter(|majority| self.independent_holders(*majority) >= 2)
    }

    fn majority(&self) -> Option<Digest> {
        self.digests().find(|digest| {
            let votes = self.holders(*digest).filter(|(id, _)| self.voters.contains(id)).count();
            votes > self.voters.len() / 2
        })
    }

    /// The replicas that have reported a digest.
    pub(super) fn testimonies(&self) -> impl Iterator<Item = (MemberId, Testimony)> {
        self.answers.iter().filter_map(|(id, answer)| Some((*id, *answer.as_ref().ok()?)))
    }

    fn is_corroborated(&self, digest: Digest) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::CopiesVote) {
            return self.holders(digest).count() >= 2;
        }
        let is_unanimous = self.holders(digest).count() == self.answers.len();
        self.independent_holders(digest) >= 2 || is_unanimous
    }

    fn independent_holders(&self, digest: Digest) -> usize {
        self.holders(digest).filter(|(_, standing)| *standing == Standing::Independent).count()
    }

    pub(super) fn has_differences(&self) -> bool {
        self.digests().collect::<BTreeSet<_>>().len() > 1
    }

    fn digests(&self) -> impl Iterator<Item = Digest> {
        self.answers.values().flatten().map(|testimony| testimony.digest)
    }

    /// The replicas that have a digest.
    fn holders(&self, digest: Digest) -> impl Iterator<Item = (MemberId, Standing)> {
        self.answers.iter().filter_map(move |(id, answer)| {
            let testimony = answer.as_ref().ok().filter(|testimony| testimony.digest == digest)?;
            Some((*id, testimony.standing))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a replica: upper case for an independent state, lower case for a copy, and `-` for no answer.
    /// Letters after a space are learners. The result has a letter for each verdict, and `.` for none.
    fn verdicts(replicas: &str) -> String {
        let testimony = |letter: u8| {
            let standing =
                if letter.is_ascii_uppercase() { Standing::Independent } else { Standing::Copy { since: 0 } };
            (letter != b'-').then_some(Testimony { digest: [letter.to_ascii_uppercase(); 16], standing })
        };
        let letters = replicas.bytes().filter(|letter| *letter != b' ');
        let voters = replicas.find(' ').unwrap_or(replicas.len()) as u64;
        let tally = Tally {
            voters: (0..voters).collect(),
            answers: (0..).zip(letters.map(|letter| testimony(letter).ok_or_else(String::new))).collect(),
        };

        let letter = |answer: &Result<Testimony, String>| match tally.verdict(answer.as_ref().ok()?.digest)? {
            Verdict::Confirmed => Some('c'),
            Verdict::Outvoted(_) => Some('o'),
            Verdict::Disputed => Some('d'),
        };
        tally.answers.values().map(|answer| letter(answer).unwrap_or('.')).collect()
    }

    #[test]
    fn only_a_majority_of_the_voters_decides_which_data_is_right() {
        assert_eq!(verdicts("AAB"), "cco");
        assert_eq!(verdicts("A-B"), "d.d");
        assert_eq!(verdicts("ABC"), "ddd");
        assert_eq!(verdicts("A-- BB"), "d..dd");
        assert_eq!(verdicts("AAB--"), "ddd..");
    }

    #[test]
    fn a_copy_has_no_vote_until_it_matches_a_replica_that_cannot_be_its_source() {
        assert_eq!(verdicts("AaB"), "ddd");
        assert_eq!(verdicts("aaB"), "ddd");
        assert_eq!(verdicts("AaaaB"), "ddddd");
        assert_eq!(verdicts("A b"), "dd");
        assert_eq!(verdicts("AAb"), "cco");
        assert_eq!(verdicts("AAaBb"), "cccoo");
        assert_eq!(verdicts("AaB A"), "ccoc");
    }

    #[test]
    fn copies_are_confirmed_only_if_no_silent_replica_can_have_another_state() {
        assert_eq!(verdicts("aaa"), "ccc");
        assert_eq!(verdicts("Aa-"), "...");
        assert_eq!(verdicts("AAa--"), "ccc..");
    }
}
