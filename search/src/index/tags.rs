//! The index of a tag field: an ordered map from each tag to its documents.

use std::collections::BTreeMap;

use roaring::RoaringBitmap;

use crate::renumbering::Renumbering;

/// A tag's share of the tree and its allocation, besides its bytes.
const TAG_BYTES: usize = 60;
/// A bitmap with one small container.
const BITMAP_BYTES: usize = 100;
/// A document in a sparse bitmap, with the room that its container keeps for growth.
const DOCUMENT_BYTES: usize = 3;

/// The documents of a tag. Many tags are identifiers, which only one document has.
#[derive(Clone)]
pub(crate) enum Tagged {
    One(u32),
    Many(Box<RoaringBitmap>),
}

impl Tagged {
    /// Adds those of the documents that are `within` a set to `found`.
    pub(crate) fn add_to(&self, found: &mut RoaringBitmap, within: &RoaringBitmap) {
        match self {
            Self::One(document) => found.extend(within.contains(*document).then_some(*document)),
            Self::Many(documents) => *found |= &**documents & within,
        }
    }

    pub(crate) fn has_any_of(&self, set: &RoaringBitmap) -> bool {
        match self {
            Self::One(document) => set.contains(*document),
            Self::Many(documents) => !documents.is_disjoint(set),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(documents) => documents.len() as usize,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::One(_) => 0,
            Self::Many(_) => BITMAP_BYTES + self.len() * DOCUMENT_BYTES,
        }
    }

    /// Returns whether any document survives.
    fn compact(&mut self, renumbering: &Renumbering) -> bool {
        let only = match self {
            Self::One(document) => renumbering.get(*document),
            Self::Many(documents) => {
                renumbering.apply_to_set(documents);
                if documents.len() > 1 {
                    return true;
                }
                documents.min()
            }
        };
        only.inspect(|document| *self = Self::One(*document)).is_some()
    }
}

#[derive(Clone, Default)]
pub(crate) struct TagIndex {
    tags: BTreeMap<Box<[u8]>, Tagged>,
    bytes: usize,
}

impl TagIndex {
    pub(crate) fn tags(&self) -> &BTreeMap<Box<[u8]>, Tagged> {
        &self.tags
    }

    pub(super) fn insert(&mut self, document: u32, tag: &[u8]) {
        match self.tags.get_mut(tag) {
            None => {
                self.bytes += TAG_BYTES + tag.len();
                self.tags.insert(tag.into(), Tagged::One(document));
            }
            Some(Tagged::Many(documents)) => self.bytes += DOCUMENT_BYTES * usize::from(documents.insert(document)),
            Some(tagged) => {
                if let Tagged::One(first) = *tagged {
                    *tagged = Tagged::Many(Box::new(RoaringBitmap::from_iter([first, document])));
                    self.bytes += tagged.bytes();
                }
            }
        }
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        self.tags.retain(|_, tagged| tagged.compact(renumbering));
        self.bytes = self.tags.iter().map(|(tag, tagged)| TAG_BYTES + tag.len() + tagged.bytes()).sum();
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
