//! The outcomes of blocking calls that their members have not acknowledged yet, from
//! [`level::KEPT_OUTCOMES`](crate::level::KEPT_OUTCOMES) on.
//!
//! They are items beside the waiting calls, so a member that skips entries still finds them. An outcome has two stages:
//!
//! 1. *Held*: a waiting call has popped elements, and its member may have died unnoticed. The member must not reply
//!    yet, so the group can still put the elements back.
//! 2. *Final*: the member may reply. Calls that have not waited, or that leave their elements in the keyspace, begin
//!    here.
//!
//! An acknowledgement makes a held outcome final, and removes a final one.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::item::Item;
use crate::trie::Keyed;

/// Once the outcomes of a member take this much memory, none of its calls runs until it acknowledges them.
pub(crate) const OWNER_BYTES: usize = 64 << 20;
/// Approximate memory of an outcome without its content.
const OUTCOME_HEAD: usize = 200;

/// Names a kept outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutcomeKey {
    pub(crate) owner: u128,
    pub(crate) number: u64,
    pub(crate) is_held: bool,
}

impl OutcomeKey {
    pub(super) fn encode(self) -> Vec<u8> {
        [&self.owner.to_be_bytes()[..], &self.number.to_be_bytes(), &[u8::from(self.is_held)]].concat()
    }

    /// `None` if the item is no outcome.
    pub(super) fn of(item: &Item) -> Option<Self> {
        let (owner, rest) = item.key().split_first_chunk::<16>()?;
        let (number, &[held @ (0 | 1)]) = rest.split_first_chunk::<8>()? else { return None };
        Some(Self { owner: u128::from_be_bytes(*owner), number: u64::from_be_bytes(*number), is_held: held == 1 })
    }
}

/// A call that has run, and its reply.
pub(crate) struct KeptOutcome {
    pub(crate) call: Bytes,
    pub(crate) reply: Bytes,
}

impl KeptOutcome {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.call.len() + self.reply.len() + 16);
        wire::put_bytes(&mut out, &self.call);
        wire::put_bytes(&mut out, &self.reply);
        out
    }

    pub(super) fn of(item: &Item) -> Result<Self, Corrupt> {
        const WHAT: &str = "outcome of a call";
        let content = item.as_str().ok_or(Corrupt::Bytes { what: WHAT, why: "no string" })?;
        let content = Bytes::from(content.whole().into_owned());
        let mut reader = Reader::new(WHAT, &content);
        let call = reader.bytes()?;
        let reply = reader.bytes()?;
        reader.end()?;
        Ok(Self { call: content.slice_ref(call), reply: content.slice_ref(reply) })
    }
}

#[derive(Default)]
struct OfOwner {
    /// By the revision of their items.
    keys: BTreeMap<u64, OutcomeKey>,
    bytes: usize,
    held: usize,
}

/// The kept outcomes by member, in the order in which they occurred. Derived from their items.
#[derive(Default)]
pub(crate) struct Outcomes(BTreeMap<u128, OfOwner>);

fn weight(item: &Item) -> usize {
    OUTCOME_HEAD + item.as_str().map_or(0, |content| content.len())
}

impl Outcomes {
    /// The outcomes whose elements may be put back.
    pub(crate) fn held(&self) -> impl Iterator<Item = OutcomeKey> + '_ {
        self.0.values().flat_map(|owner| owner.keys.values().rev().filter(|key| key.is_held).take(owner.held)).copied()
    }

    pub(super) fn add(&mut self, key: OutcomeKey, item: &Item) {
        let owner = self.0.entry(key.owner).or_default();
        owner.keys.insert(item.revision(), key);
        owner.bytes += weight(item);
        owner.held += usize::from(key.is_held);
    }

    pub(super) fn remove(&mut self, key: OutcomeKey, item: &Item) {
        debug_assert!(
            self.0.get(&key.owner).and_then(|owner| owner.keys.get(&item.revision())) == Some(&key),
            "invariant: the index has each kept outcome under its revision ({key:?})"
        );

        let Some(owner) = self.0.get_mut(&key.owner) else { return };
        owner.keys.remove(&item.revision());
        owner.bytes -= weight(item);
        owner.held -= usize::from(key.is_held);
        if owner.keys.is_empty() {
            debug_assert!(owner.bytes == 0 && owner.held == 0, "invariant: a member without outcomes counts none");
            self.0.remove(&key.owner);
        }
    }

    /// The outcomes of a member up to a revision, the oldest first.
    pub(crate) fn up_to(&self, owner: u128, revision: u64) -> Vec<OutcomeKey> {
        self.0.get(&owner).map_or_else(Vec::new, |owner| owner.keys.range(..=revision).map(|(_, key)| *key).collect())
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(|owner| owner.bytes).sum()
    }

    /// Whether the calls of a member must wait for its acknowledgement.
    pub(crate) fn is_full(&self, owner: u128) -> bool {
        self.bytes_of(owner) >= OWNER_BYTES
    }

    /// The memory of a member's outcomes.
    pub(crate) fn bytes_of(&self, owner: u128) -> usize {
        self.0.get(&owner).map_or(0, |owner| owner.bytes)
    }

    /// Whether the group holds elements for a member.
    pub(super) fn holds_for(&self, owner: u128) -> bool {
        self.0.get(&owner).is_some_and(|owner| owner.held > 0)
    }

    /// The members that have outcomes.
    pub(crate) fn owners(&self) -> impl Iterator<Item = u128> + '_ {
        self.0.keys().copied()
    }

    /// The work of handling all outcomes of a member, in the steps of `work.rs`.
    pub(crate) fn steps(&self, owner: u128) -> u64 {
        self.0.get(&owner).map_or(0, |owner| (10 * owner.keys.len() + owner.bytes / 256) as u64)
    }
}
