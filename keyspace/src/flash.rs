//! The flash tier: rarely used keys and values move to *blocks* in a [`BlockStore`], and return on access.
//!
//! A block is an immutable copy of keys of one leaf of a slot's trie, of one page of a large list or stream, or of one
//! chunk of another split value. The leaf keeps its tags, and a *stub* for each key in a block. A look-up loads the key
//! into the cache of the block's handle. A write makes it *resident* again. The [`Sweeper`](crate::Sweeper) writes
//! blocks and empties caches.
//!
//! Caches only grow while a reader can see them: the sweep replaces a handle instead of changing it. So handlers borrow
//! cached items like resident ones. An entry or a long read that loads much uses handles that no view shares
//! ([`LoadLimits`]).
//!
//! Any look at a key or a value may wait for the store. Threads that must not wait use [`try_without_io`].
//!
//! Invariant: no reply, chunk, revision or charge depends on where a key is.

pub(crate) mod account;
pub(crate) mod allowance;
mod memory;
pub(crate) mod misses;
pub(crate) mod pages;
pub(crate) mod store;
pub(crate) mod value;

pub use self::allowance::LoadLimits;
pub use self::memory::MemoryStore;
pub use self::misses::{Misses, loaded_bytes, try_without_io, without_io};
pub use self::store::{BlockStore, Flash, ReadAhead, Span};
