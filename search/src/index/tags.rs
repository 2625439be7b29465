//! The index of a tag field: an ordered map from each tag to its documents.

use std::borrow::Cow;
use std::collections::BTreeMap;

use quorate_keyspace::schema::{Field, FieldKind};
use roaring::RoaringBitmap;

use crate::renumbering::Renumbering;
use crate::words::lower_case;

/// A tag's share of the tree and its allocation, besides its bytes.
const TAG_BYTES: usize = 60;
/// A bitmap with one small container.
const BITMAP_BYTES: usize = 100;
/// A document in a sparse bitmap, with the room that its container keeps for growth.
const DOCUMENT_BYTES: usize = 3;

/// The tags in the values of a tag field, as the index keeps them.
pub(super) fn of_values<'a>(values: &'a [Cow<'_, [u8]>], field: &'a Field) -> impl Iterator<Item = Cow<'a, [u8]>> {
    let separator = if let FieldKind::Tag { separator, .. } = field.kind { separator } else { None };
    let is_case_sensitive = matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. });

    let parts = values.iter().flat_map(move |value| value.split(move |byte| Some(*byte) == separator));
    let tags = parts.map(move |part| if separator.is_some() { part.trim_ascii() } else { part });
    tags.filter(|tag| !tag.is_empty() || field.indexes_empty).map(move |tag| {
        let is_lower_case = || tag.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase());
        if is_case_sensitive || is_lower_case() { tag.into() } else { lower_case(tag).into() }
    })
}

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

    /// The number of its documents in a set.
    pub(crate) fn count_in(&self, set: &RoaringBitmap) -> u64 {
        match self {
            Self::One(document) => set.contains(*document).into(),
            Self::Many(documents) => documents.intersection_len(set),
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
