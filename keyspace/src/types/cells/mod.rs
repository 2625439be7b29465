//! Cells: the values of shadow databases, which hold the CRDT state of a tenant with sites ([`crate::sites`]).
//!
//! No command works on them, so the type has no row in the list of types.

mod cell;
pub(crate) mod commands;
pub(crate) mod document;
mod encoding;
mod late;
mod page;
pub(crate) mod position;
mod record;
mod shares;
mod stream;
pub(crate) mod ttl;
mod value;

pub use self::cell::Kind;
pub(crate) use self::cell::{Cell, Content, Share, expiry_bytes, join_at, number_of, score_bytes, score_of};
pub(crate) use self::page::CellPage;
pub(crate) use self::position::Author;
pub(crate) use self::record::{Encoding, Record, is_valid_cell};
pub(crate) use self::shares::{put_shares, read_shares};
pub(crate) use self::value::{Cells, Deletion};
