//! Applies the entries of a tenant with sites: its own writes, and the pages of its peers.
//!
//! [`crate::sites`] explains the design. Start at [`steps`], and read [`merge`] next.

mod document_merge;
mod key_merge;
mod merge;
mod shadow_copies;
mod show;
pub(super) mod steps;
