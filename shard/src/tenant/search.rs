//! Runs a search query on all shards of a tenant, and merges their answers.
//!
//! Several shards answer from one [`ReadView`]. Each answer names its buckets and its definition. After a gap, an
//! overlap or a difference, the query runs again.

use std::sync::Arc;

use futures_util::future::try_join_all;
use quorate_common::config::ReadMode;
use quorate_keyspace::{ALL_BUCKETS, View};
use quorate_search::{Answer, Budget, Outcome, Request};
use tokio::time::Instant;

use super::read_view::ReadView;
use super::router::Router;
use crate::shard::executor::{ExecError, Query, QueryMemory, Refusal, Searcher, ViewDemand, ViewUse};

/// The result of [`Router::search`].
pub struct SearchResult {
    /// The merged answers.
    pub outcome: Outcome,
    /// Charges the tenant for `outcome`. Keep it until the reply or a cursor has a charge of its own.
    pub memory: QueryMemory,
}

impl Router {
    /// Runs a query. It sees every write that was acknowledged before this call, also in the mode `Local`. Dropping the
    /// future cancels the work on this member. The query of a transaction runs on its `view` instead.
    ///
    /// # Errors
    /// The reply, if any shard rejects the query, or has no complete answer by the timeout.
    /// [`ExecError::MOVED`] if `view` is of no more use.
    pub async fn search(
        &self,
        request: Arc<Request>,
        mode: ReadMode,
        view: Option<&ReadView>,
    ) -> Result<SearchResult, ExecError> {
        let began = Instant::now();
        let mut result = self.ask_and_merge(request, mode, view).await?;
        result.outcome.set_elapsed(began.elapsed());
        Ok(result)
    }

    async fn ask_and_merge(
        &self,
        request: Arc<Request>,
        mode: ReadMode,
        view: Option<&ReadView>,
    ) -> Result<SearchResult, ExecError> {
        let query = Query::begin(request, mode, self.primary().write_timeout());
        let (answers, memory_of_answers) = match view {
            Some(view) => query.await_shards(ask_view(view, &query, ViewUse::NotLast)).await?,
            None => self.through_moves(|| self.ask_owners(&query, mode)).await?,
        };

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
    async fn ask_owners(&self, query: &Query, mode: ReadMode) -> Result<Answers, ExecError> {
        let owners = self.owners(ALL_BUCKETS);

        // A tenant's only shard can still have locks from before the last merge.
        let may_show_part = owners.len() > 1 || owners.iter().any(|only| only.engine().known(View::has_locks));
        if !(may_show_part && query.request().shows_documents() && self.has_read_views()) {
            return fit_together(try_join_all(owners.iter().map(|shard| Searcher::of(shard).search(query))).await?);
        }

        let time_left = query.ends_at.saturating_duration_since(Instant::now());
        let demand = ViewDemand::new(mode, time_left).with_query(query.request());
        let asking = async {
            let view = self.read_view_until(&demand, ALL_BUCKETS, query.ends_at).await?;
            ask_view(&view, query, ViewUse::Last).await
        };
        // Boxed, to keep the future of other queries small.
        Box::pin(query.await_shards(asking)).await
    }
}

/// The answers of all shards, and their memory.
type Answers = (Vec<Answer>, Vec<QueryMemory>);

async fn ask_view(view: &ReadView, query: &Query, view_use: ViewUse) -> Result<Answers, ExecError> {
    let searches = Vec::from_iter(view.shards().iter().map(|shard| shard.search(query, view_use)));
    fit_together(try_join_all(searches).await?)
}

fn fit_together(charged_answers: Vec<(Answer, QueryMemory)>) -> Result<Answers, ExecError> {
    let (answers, memory): Answers = charged_answers.into_iter().unzip();
    if Answer::are_complete(&answers) { Ok((answers, memory)) } else { Err(ExecError::MOVED) }
}
