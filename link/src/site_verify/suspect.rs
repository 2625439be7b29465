//! Decides whether a segment really differs between two sites that both accept writes.
//!
//! A cell that only one site has is usually on its way. After the sites have caught up with each other, the second has
//! that cell or a newer one. After they have caught up again, the first has the newer one too. So a cell that still is
//! only at the first site is a real difference, however busy its key is.

use std::collections::BTreeSet;

use quorate_keyspace::sites::compare::Digest;
use tokio::time::Instant;

/// How often the sites must catch up with each other before a lone cell is a difference.
const CATCH_UPS: usize = 2;

/// The digests of one segment at both sites.
pub(super) struct Digests {
    pub(super) own: Digest,
    pub(super) peer: Digest,
}

/// What the digests of a segment have shown so far.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Equal,
    Different,
    /// The sites have to catch up again.
    Undecided,
}

/// A segment that may differ.
pub(super) struct Suspect {
    /// The hashes of the cells that only this site has had in all digests so far, and those that only the peer has had.
    only_own: BTreeSet<u64>,
    only_peer: BTreeSet<u64>,
    /// The sites have caught up when each has received the other one's changes up to its revision here.
    own_revision: u64,
    peer_revision: u64,
    /// When the wait for these revisions has begun.
    pub(super) waits_since: Instant,
    /// How often the sites have caught up.
    catch_ups: usize,
}

impl Suspect {
    pub(super) fn new(Digests { own, peer }: &Digests) -> Self {
        Self {
            only_own: lone_hashes(own, peer),
            only_peer: lone_hashes(peer, own),
            own_revision: own.revision,
            peer_revision: peer.revision,
            waits_since: Instant::now(),
            catch_ups: 0,
        }
    }

    /// Takes later digests into account.
    pub(super) fn judge(&mut self, Digests { own, peer }: &Digests) -> Verdict {
        self.only_own = &self.only_own & &lone_hashes(own, peer);
        self.only_peer = &self.only_peer & &lone_hashes(peer, own);

        let have_caught_up = own.received >= self.peer_revision && peer.received >= self.own_revision;
        if have_caught_up {
            self.own_revision = own.revision;
            self.peer_revision = peer.revision;
            self.waits_since = Instant::now();
            self.catch_ups += 1;
        }

        if self.only_own.is_empty() && self.only_peer.is_empty() {
            Verdict::Equal
        } else if self.catch_ups >= CATCH_UPS {
            Verdict::Different
        } else {
            Verdict::Undecided
        }
    }
}

/// Returns the hashes of a digest that the `other` one certainly lacks.
fn lone_hashes(digest: &Digest, other: &Digest) -> BTreeSet<u64> {
    if other.is_partial {
        return BTreeSet::new();
    }
    digest.hashes.iter().copied().filter(|hash| other.hashes.binary_search(hash).is_err()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cell_that_outlasts_two_exchanges_is_a_difference() {
        // The hashes at both sites in three digests, how far the sites lag, and the verdict.
        let cases: [([[&[u64]; 2]; 3], u64, _); 4] = [
            ([[&[1], &[2]], [&[3], &[4]], [&[5], &[6]]], 1, Verdict::Equal),
            ([[&[1], &[]], [&[1], &[]], [&[], &[]]], 1, Verdict::Equal),
            ([[&[1, 9], &[2]], [&[3, 9], &[4]], [&[5, 9], &[6]]], 1, Verdict::Different),
            ([[&[1], &[]]; 3], 2, Verdict::Undecided),
        ];
        for (hashes, lag, expected) in cases {
            let digests = |nth: usize| {
                let revision = 10 + nth as u64;
                let received = revision - lag;
                let [own, peer] = hashes[nth].map(|hashes| Digest {
                    revision,
                    received,
                    hashes: hashes.to_vec(),
                    ..Digest::default()
                });
                Digests { own, peer }
            };

            let mut suspect = Suspect::new(&digests(0));
            let decided = (1..3).map(|nth| suspect.judge(&digests(nth))).find(|verdict| *verdict != Verdict::Undecided);
            assert_eq!(decided.unwrap_or(Verdict::Undecided), expected, "{hashes:?}");
        }
    }
}
