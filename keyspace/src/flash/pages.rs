//! The pages of a large list or stream on flash. Each has its own block, so a command loads only those that it looks
//! at.
//!
//! Invariant: only a split value has such pages.

use std::any::Any;
use std::borrow::Cow;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use triomphe::Arc;

use super::account::{Account, Charge};
use super::misses::{self, Miss};
use super::store::{Extent, ReadAhead, decoded};
use crate::base::buffer::block_bytes;
use crate::base::error::Corrupt;

/// A decoded page. Only its sequence knows the type.
pub(crate) type AnyPage = Box<dyn Any + Send + Sync>;
pub(crate) type Decode = fn(&[u8]) -> Option<AnyPage>;

/// The memory of a handle with its extent and its share of the trie.
const HANDLE_BYTES: usize = 224;
/// The memory of a cached page besides its elements.
const PAGE_BYTES: usize = 80;

/// The handle of a page on flash.
#[derive(Clone)]
pub(crate) struct ColdPage(Arc<Handle>);

struct Handle {
    extent: Arc<Extent>,
    decode: Decode,
    cache: OnceLock<AnyPage>,
    /// Whether it was used since the last visit of the sweep.
    is_used: AtomicBool,
    charge: Charge,
}

// A page never changes.
impl UnwindSafe for Handle {}
impl RefUnwindSafe for Handle {}

impl ColdPage {
    pub(crate) fn new(extent: Arc<Extent>, decode: Decode, account: &Arc<Account>, cached: Option<AnyPage>) -> Self {
        let new = Self::with_charge(extent, decode, Charge::new(account, HANDLE_BYTES));
        cached.into_iter().for_each(|page| _ = new.put(page));
        new
    }

    fn with_charge(extent: Arc<Extent>, decode: Decode, charge: Charge) -> Self {
        Self(Arc::new(Handle { extent, decode, cache: OnceLock::new(), is_used: AtomicBool::new(false), charge }))
    }

    /// A temporary handle, so that a scan does not fill this one's cache.
    pub(crate) fn detached(&self) -> Self {
        Self::with_charge(self.0.extent.clone(), self.0.decode, Charge::retired(&self.0.charge.account))
    }

    /// Returns the bytes that this has added.
    fn put(&self, page: AnyPage) -> u64 {
        let bytes = self.bytes();
        self.0.cache.set(page).map_or(0, |()| {
            self.0.charge.add_cached(bytes);
            bytes
        })
    }

    /// The page. A miss waits for the store, or abandons the look.
    pub(crate) fn get(&self) -> &AnyPage {
        if !self.is_used() {
            self.0.is_used.store(true, Relaxed);
        }
        self.cached().unwrap_or_else(|| {
            misses::load_or_abandon([self.clone()].into_iter());
            self.cached().expect("invariant: a load fills the cache")
        })
    }

    pub(crate) fn cached(&self) -> Option<&AnyPage> {
        self.0.cache.get()
    }

    /// The cached page, to defragment it. `None` if the handle is shared.
    pub(crate) fn unshared_cache(&mut self) -> Option<&mut AnyPage> {
        Arc::get_mut(&mut self.0)?.cache.get_mut()
    }

    pub(crate) fn extent(&self) -> &Arc<Extent> {
        &self.0.extent
    }

    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.0.charge.account
    }

    /// A number that all clones of this handle share, and that no other existing page has.
    pub(crate) fn identity(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    pub(crate) fn is_used(&self) -> bool {
        self.0.is_used.load(Relaxed)
    }

    pub(crate) fn clear_use(&self) {
        if self.is_used() {
            self.0.is_used.store(false, Relaxed);
        }
    }

    pub(crate) fn retire(&self) {
        self.0.charge.retire();
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.0.charge.is_retired()
    }
}

impl Miss for ColdPage {
    fn id(&self) -> (usize, u8) {
        (self.identity(), 0)
    }

    fn bytes(&self) -> u64 {
        (PAGE_BYTES + block_bytes(self.0.extent.span().len as usize)) as u64
    }

    fn want(&self, blocks: &mut ReadAhead) {
        if self.cached().is_none() {
            blocks.want(self.extent());
        }
    }

    fn fill(&self, blocks: &ReadAhead) -> u64 {
        if self.cached().is_some() {
            return 0;
        }
        self.extent().count_load();
        self.0.is_used.store(true, Relaxed);
        let page = (self.0.decode)(blocks.get(self.extent()));
        self.put(decoded(page.ok_or(Corrupt::Bytes { what: "flash block", why: "page of a sequence" })))
    }
}

/// What a sequence knows of a page without its elements.
#[derive(Clone, Copy)]
pub(crate) struct PageFacts {
    pub(crate) label: u32,
    pub(crate) len: u32,
    pub(crate) weight: usize,
    pub(crate) first_key: u64,
}

/// A page of any type, wherever it is.
#[derive(Clone, Copy)]
pub(crate) struct PageView<'a> {
    pub(crate) facts: PageFacts,
    /// See [`ColdPage::identity`].
    pub(crate) identity: usize,
    pub(crate) cold: Option<&'a ColdPage>,
}

/// Pages as a checkpoint names them. [`Elements::fill`](crate::chunking::Elements::fill) takes these instead of parts.
pub(crate) struct ClaimedPages {
    pub(crate) account: Arc<Account>,
    pub(crate) pages: Vec<(PageFacts, Arc<Extent>)>,
}

/// What replaces a page.
pub(crate) enum Swap<'a> {
    /// A new handle of this block, with an empty cache.
    Cold(Arc<Extent>, &'a Arc<Account>),
    /// A new handle of this block, which caches the page if that is in memory.
    Cached(Arc<Extent>, &'a Arc<Account>),
    /// See [`ColdPage::detached`].
    Detached,
    /// The page itself, which is loaded if necessary.
    Resident,
}

/// A split sequence of any type.
pub(crate) trait Paged {
    /// The weight of the pages on flash.
    fn cold_weight(&self) -> usize;
    /// The pages from a label on.
    fn pages_from(&self, label: u32) -> Box<dyn Iterator<Item = PageView<'_>> + '_>;
    /// The first page and the last.
    fn ends(&self) -> Option<[PageView<'_>; 2]>;
    /// The labels of the pages that may have changed after a revision, in ascending order.
    fn changed_labels(&self, since: u64) -> Vec<u32>;
    /// The content of a page's block.
    fn bytes_of(&self, label: u32) -> Cow<'_, [u8]>;
    /// Replaces a page if it still has this identity. Nothing counts as changed.
    fn swap(&mut self, label: u32, identity: usize, swap: Swap<'_>);
    /// Adds the blocks of the part that begins at `start`.
    fn want_part(&self, start: u32, blocks: &mut ReadAhead);
    /// Writes that part as a chunk, without caching its pages.
    fn put_part_from(&self, start: u32, blocks: &ReadAhead, out: &mut Vec<u8>);
}
