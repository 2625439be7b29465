//! The *parts* that a site holds back: pages with some of the changes of one key, whose other changes are still to
//! come. The page with the last changes merges them all, so no client sees a change before its causes.
//!
//! Invariant: the parts of a key form a chain. Each names the checksum of the one before it, and they are numbered from
//! 0 without a gap. A site may drop any chain at any time: it then rejects the next page, and the sender begins anew.

use crate::base::error::Corrupt;
use crate::state::db::Slot;
use crate::trie::Keyed;

/// Names the chain of one key from one peer. Two keys with the same hash only replace each other's parts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChainId {
    pub(crate) sender: u16,
    pub(crate) bucket: u8,
    pub(crate) key_hash: u64,
}

/// A place in a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartId {
    pub(crate) index: u32,
    /// The checksum of the page.
    pub(crate) checksum: u64,
}

/// The name of a part's item.
pub(super) fn name_of(chain: ChainId, part: PartId) -> Vec<u8> {
    let (sender, key_hash) = (chain.sender.to_be_bytes(), chain.key_hash.to_be_bytes());
    [&sender[..], &[chain.bucket], &key_hash, &part.index.to_be_bytes(), &part.checksum.to_be_bytes()].concat()
}

pub(super) fn read_name(name: &[u8]) -> Option<(ChainId, PartId)> {
    let (sender, rest) = name.split_first_chunk()?;
    let (bucket, rest) = rest.split_first()?;
    let (key_hash, rest) = rest.split_first_chunk()?;
    let (index, checksum) = rest.split_first_chunk()?;

    let chain =
        ChainId { sender: u16::from_be_bytes(*sender), bucket: *bucket, key_hash: u64::from_be_bytes(*key_hash) };
    Some((chain, PartId { index: u32::from_be_bytes(*index), checksum: u64::from_be_bytes(checksum.try_into().ok()?) }))
}

/// All parts of a shard.
#[derive(Clone, Default)]
pub(crate) struct HeldParts {
    /// Each has a page, or nothing once that was merged.
    pub(crate) items: Slot,
    /// The size of these pages. Derived.
    pub(crate) bytes: u64,
}

impl HeldParts {
    /// The parts in the items of a snapshot.
    pub(crate) fn of(items: Slot) -> Result<Self, Corrupt> {
        let sizes =
            items.iter().map(|(_, item)| read_name(item.key()).and(item.as_str()).map(|page| page.len() as u64));
        let bytes =
            sizes.sum::<Option<u64>>().ok_or(Corrupt::Bytes { what: "snapshot", why: "an invalid held part" })?;
        Ok(Self { items, bytes })
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = (ChainId, PartId)> {
        self.items.iter().map(|(_, item)| read_name(item.key()).expect("invariant: parts have valid names"))
    }

    /// The parts of a chain up to this one, in their order. `None` if the chain lacks it.
    pub(crate) fn up_to(&self, chain: ChainId, last: PartId) -> Option<Vec<PartId>> {
        let of_chain = self.ids().filter(|(of, part)| *of == chain && part.index <= last.index);
        let mut parts = Vec::from_iter(of_chain.map(|(_, part)| part));
        parts.sort_unstable_by_key(|part| part.index);
        (parts.last() == Some(&last) && parts.len() - 1 == last.index as usize).then_some(parts)
    }
}
