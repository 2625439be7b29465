//! Runs a search query on all shards of a tenant, and merges their answers.
//!
//! Each answer shows one instant of its shard, and names the buckets that the shard owned then. A move between two
//! answers leaves a gap or an overlap, and the query runs again.

use std::sync::Arc;

use futures_util::future::try_join_all;
use quorate_common::config::ReadMode;
use quorate_keyspace::ALL_BUCKETS;
use quorate_search::{Answer, Budget, Outcome, Request};
use tokio::time::Instant;

use super::router::Router;
use crate::shard::executor::{ExecError, Query, QueryMemory, Refusal, Searcher};

/// The result of [`Router::search`].
pub struct SearchResult {
    /// The merged answers.
    pub outcome: Outcome,
    /// Charges the tenant for `outcome`. Keep it until the reply or a cursor has a charge of its own.
    pub memory: QueryMemory,
}

impl Router {
    /// Runs a query. It sees every write that was acknowledged before this call, also in the mode `Local`. Dropping the
    /// future cancels the work on this member.
    ///
    /// # Errors
    /// The reply, if any shard rejects the query, or has no complete answer by the timeout.
    pub async fn search(&self, request: Arc<Request>, mode: ReadMode) -> Result<SearchResult, ExecError> {
        let began = Instant::now();
        let mut result = self.ask_and_merge(request, mode).await?;
        result.outcome.set_elapsed(began.elapsed());
        Ok(result)
    }

    async fn ask_and_merge(&self, request: Arc<Request>, mode: ReadMode) -> Result<SearchResult, ExecError> {
        let query = Query::begin(request, mode, self.primary().write_timeout());
        let (answers, memory_of_answers) = self.through_moves(|| self.ask_owners(&query)).await?;

        let request = query.request().clone();
        if request.merges_quickly(&answers) {
            let merged = request.merge(answers, &Budget::unlimited());
            let outcome = merged.map_err(|error| ExecError::NotDone(Refusal::of(&error)))?;
            drop(memory_of_answers);
            let memory = Searcher::of(self.primary()).charge_result(outcome.bytes())?;
            return Ok(SearchResult { outcome, memory });
        }

        let merge = move |budget: &Budget<'_>| {
            let _memory = memory_of_answers;
            request.merge(answers, budget)
        };
        let (outcome, memory) = Searcher::of(self.primary()).compute(&query, merge, Outcome::bytes).await?;
        Ok(SearchResult { outcome, memory })
    }

    /// Asks all shards that own buckets. Fails with [`ExecError::MOVED`] if their answers do not fit together.
    async fn ask_owners(&self, query: &Query) -> Result<(Vec<Answer>, Vec<QueryMemory>), ExecError> {
        let owners = self.owners(ALL_BUCKETS);
        let charged_answers = try_join_all(owners.iter().map(|shard| Searcher::of(shard).search(query))).await?;

        let (answers, memory): (Vec<_>, Vec<_>) = charged_answers.into_iter().unzip();
        if Answer::are_complete(&answers) { Ok((answers, memory)) } else { Err(ExecError::MOVED) }
    }
}
