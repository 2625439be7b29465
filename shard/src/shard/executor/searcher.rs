//! The type whose methods are in `search.rs` and `query_limits.rs`.

use super::Executor;

/// Runs search queries on one shard. It uses the shard's executor to find the leader, and to confirm that a replica is
/// recent enough.
#[derive(Clone, Copy)]
pub(crate) struct Searcher<'a> {
    pub(super) executor: &'a Executor,
}

impl<'a> Searcher<'a> {
    pub(crate) fn of(executor: &'a Executor) -> Self {
        Self { executor }
    }
}
