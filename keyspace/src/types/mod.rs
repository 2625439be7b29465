//! The types of values. Each has one folder with its value, its encodings and its commands, and one row in
//! [`for_each_type`].
//!
//! # How to add a type
//! `hash` is the example. Add a folder with four modules:
//! 1. `value`: the data structure. It does not depend on keys. Store elements that may become many in a
//!    [`Chunked`](crate::chunking::Chunked) collection, so that a change rewrites one chunk. `relocate_field!` names
//!    the field with its allocations, for defragmenting.
//! 2. `encoding`: `impl ValueType` and `impl Collection` (`traits.rs`). They hold everything that the rest of the crate
//!    asks of a type: chunks, DUMP and RESTORE, OBJECT ENCODING, MEMORY USAGE. `docs/internals/formats.md` lists the
//!    codes in chunks.
//! 3. `exchange`: `impl Exchange`, for exports and sites. Sites also need a `cells::Kind`, and a function in
//!    `cells/commands.rs`.
//! 4. `commands`: the handlers and their `COMMANDS` table (see [`crate::commands`]). They form a layer of their own
//!    above `cx`, so the other modules must not import them.
//!
//! Then declare the folder below and add its row. Strings have no row: `item.rs` stores them in one allocation with
//! their key, so it knows them by name. A small collection gets the same if its type has a form in one piece
//! (`Collection::packed`).

pub(crate) mod bloom;
pub(crate) mod cells;
pub(crate) mod exchange;
pub(crate) mod hash;
pub(crate) mod head;
pub(crate) mod json;
pub(crate) mod list;
pub(crate) mod set;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod traits;
pub(crate) mod value;
pub(crate) mod zset;

/// The list of types, in the order of the command tables. Passes all rows to a macro, and then any further ones.
macro_rules! for_each_type {
    ($define:ident $(, $module:ident::$Type:ident)*) => {
        $define! {
            hash::Hash,
            set::Set,
            zset::ZSet,
            list::List,
            stream::Stream,
            json::Json,
            bloom::Bloom,
            $($module::$Type,)*
        }
    };
}

pub(crate) use for_each_type;
