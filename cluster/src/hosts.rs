//! Counts the members that can hold replicas, for the checks of requests. Unlike a survey, it asks no other member.

use quorate_raft::{Catalog, Group, MemberId};

/// The numbers of members that are not drained.
#[derive(Default)]
pub(crate) struct Hosts {
    /// The voters with data.
    pub(crate) for_copies: usize,
    /// The witnesses that vote.
    pub(crate) witnesses: usize,
    /// The learners with data.
    pub(crate) learners: usize,
}

impl Hosts {
    /// Leaves out the member `except`.
    pub(crate) fn of(catalog: &Catalog, meta: &Group, except: Option<MemberId>) -> Self {
        let witnesses = meta.witnesses();
        let staying =
            meta.members().into_iter().filter(|(id, ..)| !catalog.draining.contains(id) && Some(*id) != except);

        let mut hosts = Self::default();
        for (id, _, votes) in staying {
            match (witnesses.contains(&id), votes) {
                (false, true) => hosts.for_copies += 1,
                (true, true) => hosts.witnesses += 1,
                (false, false) => hosts.learners += 1,
                (true, false) => {}
            }
        }
        hosts
    }

    pub(crate) fn voters(&self) -> usize {
        self.for_copies + self.witnesses
    }
}
