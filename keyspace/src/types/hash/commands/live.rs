//! The fields of a hash that have not expired, for reads.

use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::cx::ReadCx;
use crate::types::hash::{Entry, Hash, HashRef};

/// A hash at the moment of a read. Invariant: whatever omits an expired field reports it (`Moment::hidden`).
#[derive(Clone, Copy)]
pub(crate) struct Live<'a> {
    cx: ReadCx<'a>,
    hash: HashRef<'a>,
}

impl<'a> Live<'a> {
    /// Returns an error if the key holds another type.
    pub(crate) fn open(cx: &ReadCx<'a>, key: &[u8]) -> Result<Option<Self>, CmdError> {
        Ok(cx.collection::<Hash>(key)?.map(|hash| Self::of(cx, hash)))
    }

    /// A hash that this context returned.
    pub(crate) fn of(cx: &ReadCx<'a>, hash: HashRef<'a>) -> Self {
        Self { cx: *cx, hash }
    }

    /// A field by name.
    pub(crate) fn get(&self, name: &[u8]) -> Option<Entry<'a>> {
        self.hash.find(name).filter(|entry| self.shows(entry))
    }

    /// Whether the read may return a field.
    pub(super) fn shows(&self, entry: &Entry<'_>) -> bool {
        let live = entry.is_live(self.cx.now_ms());
        if !live {
            self.cx.hide(|then_ms| entry.is_live(then_ms));
        }
        live
    }

    /// The positions of the fields that have expired.
    pub(super) fn expired(&self, meter: &mut Meter) -> Vec<usize> {
        let expired = self.hash.expired(self.cx.now_ms(), usize::MAX);
        meter.allows(expired.len() as u64 * 2 * cost::SCAN);
        if !expired.is_empty() {
            self.cx.hide(|then_ms| self.hash.expired(then_ms, usize::MAX).len() < expired.len());
        }
        expired
    }

    /// The number of fields.
    pub(super) fn len(&self, meter: &mut Meter) -> usize {
        self.hash.len() - self.expired(meter).len()
    }

    /// All fields.
    pub(super) fn iter(self) -> impl Iterator<Item = Entry<'a>> {
        self.hash.iter().filter(move |entry| self.shows(entry))
    }

    /// The whole hash, with expired fields.
    pub(super) fn all(&self) -> HashRef<'a> {
        self.hash
    }
}
