//! How handlers report which parts of a key they write, in a tenant with sites ([`crate::state::sites::touches`]).

use super::WriteCx;
use crate::base::error::CmdError;
use crate::base::level;
use crate::item::Item;
use crate::state::sites::shadows::cells_of;
use crate::state::sites::touches::{Touch, Touched};
use crate::types::cells::document::is_whole_document;
use crate::types::cells::{Cell, Kind};

/// The error for a write that would exceed [`ELEMENT_BYTES`](crate::state::sites::shadow::ELEMENT_BYTES).
pub(crate) const TOO_LARGE_FOR_SITES: CmdError = CmdError::fixed(
    "ERR a tenant with sites limits each key, string and element to 16 MB; nothing was changed. Split the value",
);

/// A write that loses against another site's would cause false negatives.
pub(crate) const NOT_FOR_SITES: CmdError = CmdError::fixed(
    "ERR a tenant with sites cannot hold Bloom filters; nothing was changed. Use a set, or another tenant",
);

impl WriteCx<'_> {
    /// Whether the command's writes become cells. Check it before work that only [`WriteCx::touch`] needs.
    #[inline]
    pub(crate) fn has_sites(&self) -> bool {
        self.state.records_cells()
    }

    /// Whether expired keys and fields stay unless the command overwrites them. Another site may have extended their
    /// TTLs.
    #[inline]
    pub(crate) fn keeps_expired(&self) -> bool {
        self.has_sites() && self.state.level >= level::SITES_V2
    }

    /// The item of a key if it has expired, or some of its elements have.
    pub(crate) fn due(&self, key: &[u8]) -> Option<&Item> {
        let item = self.state.dbs[usize::from(self.db)].get(self.place(key));
        item.filter(|item| item.due_at() <= self.cutoff_ms)
    }

    /// The keys that the command has written so far, each with its database and the names of its touched elements.
    pub(crate) fn touched(&self) -> Vec<(u16, Vec<u8>, Vec<Vec<u8>>)> {
        let names = |touched: &Touched| touched.touches.iter().filter_map(Touch::name).map(<[u8]>::to_vec).collect();
        self.state.touches.keys.iter().map(|(db, key, touched)| (*db, key.clone(), names(touched))).collect()
    }

    /// The id of this site, once another one has joined.
    #[inline]
    pub(crate) fn site_among_others(&self) -> Option<u16> {
        self.state.sites.as_ref().filter(|sites| sites.list().len() > 1).map(|sites| sites.own())
    }

    /// The cell of a document's root, if the command's edits become changes by path. That needs all peers to merge
    /// them, or a document that has paths already.
    pub(crate) fn root_for_paths(&self, key: &[u8]) -> Option<Cell> {
        let sites = self.state.sites.as_ref().filter(|_| self.has_sites())?;
        let root = cells_of(self.state.shadow(self.db, self.place(key))).find_live(Kind::Json, &[])?.cell();
        (sites.merge_paths() || !is_whole_document(&[], &root.shares)).then_some(root)
    }

    /// Reports the parts of a key that the command writes, even if they keep their values. Call it directly before or
    /// after the change, when nothing can fail any more. Without it, a change counts as a write of the whole key.
    #[inline]
    pub(crate) fn touch<T: IntoIterator<Item = Touch>>(&mut self, key: &[u8], touches: impl FnOnce() -> T) {
        if self.has_sites() {
            let mut touches = touches().into_iter().peekable();
            if touches.peek().is_some() {
                self.state.touches.of(self.db, key).touches.extend(touches);
            }
        }
    }

    /// Like [`WriteCx::touch`], for fields or members that the command sets or removes.
    #[inline]
    pub(crate) fn touch_elements(&mut self, key: &[u8], names: &[&[u8]]) {
        self.touch(key, || names.iter().map(|name| Touch::element(name)));
    }

    /// Notes a change that this context makes.
    #[inline]
    pub(super) fn note(&mut self, key: &[u8], note: impl FnOnce(&mut Touched)) {
        if self.has_sites() {
            note(self.state.touches.of(self.db, key));
        }
    }

    /// Notes that the command sets or removes a value, and whether it sets or clears the TTL.
    #[inline]
    pub(super) fn note_replaced(&mut self, key: &[u8], has_expiry: bool) {
        self.note(key, |touched| (touched.is_replaced, touched.has_expiry) = (true, touched.has_expiry || has_expiry));
    }
}
