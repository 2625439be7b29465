//! The state of a tenant that is one of several sites ([`crate::sites`]): its peers, and the shadows of its keys.
//!
//! Start at [`shadow`], which turns the writes of one key into cells.

mod document_shadow;
pub(crate) mod held;
mod holding;
pub(crate) mod peers;
pub(crate) mod shadow;
pub(crate) mod shadows;
pub(crate) mod stream_shadow;
pub(crate) mod tombstones;
pub(crate) mod touches;
