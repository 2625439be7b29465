//! The keys of a database that are on flash: their blocks, how they get there, and how scans read them.
//!
//! [`crate::flash`] explains the tier. Start at [`block`].

pub(crate) mod batch;
pub(crate) mod block;
pub(crate) mod policy;
pub(crate) mod rounds;
pub(crate) mod scan;
pub(crate) mod unload;
