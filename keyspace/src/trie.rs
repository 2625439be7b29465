//! The ordered map of the keyspace: a radix trie over 32-bit numbers, its *tags*.
//!
//! Keys and hash fields use a keyed hash as their tag, so their order `(hash, key)` is a function of the contents and
//! the group's seed, never of history: a member that restored a snapshot iterates exactly as one that replayed the log.
//! Counts in the branches find the n-th item in a few steps (RANDOMKEY, HRANDFIELD), and a position in hash order is a
//! SCAN cursor that stays valid whatever changes in between. Pages of long strings use their number.
//!
//! Nodes are shared by reference count. A clone of a trie is a consistent view that costs one reference; the first
//! write to a shared path copies that path (a branch has four children, a leaf up to 256 items) and nothing else. A
//! leaf holds its items in a vector, or [`Packed`] into one allocation where they are small and many.
//!
//! The parent of a node knows the totals of everything below it (`totals`): the weight and the moment of the last
//! change, by which [`parts`] cuts a trie, and sums by which `search` finds items.
//!
//! Invariant: no order that depends on the history of insertions is visible from outside.

mod free;
mod items;
mod iter;
mod leaves;
mod map;
mod node;
mod packed;
pub mod parts;
mod positions;
mod range;
mod relocate;
mod search;
mod totals;

pub use items::Items;
pub(crate) use items::insert;
pub use iter::Iter;
pub(crate) use leaves::SharedLeaf;
pub use map::Trie;
pub(crate) use node::make_mut;
pub use packed::{Lone, Packed, Packing};
pub use search::{Found, Start};
pub use totals::{FreeInSteps, Keyed, Summary};
