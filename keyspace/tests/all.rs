//! The tests of the keyspace, in one executable: each further one would have to be linked and would run alone.

mod blocking;
mod chunking;
mod common;
mod determinism;
mod effects;
mod formats;
mod geo;
mod hash_expiry;
mod hashes;
mod hyperloglogs;
mod keys;
mod limits;
mod lists;
mod once;
mod options;
mod panics;
mod reads;
mod replies;
mod scripts;
mod sets;
mod snapshot;
mod state_machine;
mod streams;
mod trie;
mod zsets;
