//! A shard's leader answers the queries of a link.

use bytes::Bytes;
use quorate_keyspace::keyspace::link::Query;
use tokio::time::Instant;

use super::wire::Request;
use super::{Attempt, ExecError, Executor, Pool};

impl Executor {
    /// The answer covers all steps of the link that the primary shard has applied before this call.
    pub(crate) async fn query_link(&self, query: &Query) -> Result<Bytes, ExecError> {
        let query = Bytes::from(query.encode());
        self.at_leader(|| Request::Link(query.clone()), |deadline| self.query_link_here(&query, deadline), Ok).await
    }

    pub(super) async fn query_link_here(&self, query: &[u8], deadline: Instant) -> Attempt<Bytes> {
        let query = match Query::decode(query) {
            Ok(query) => query,
            Err(error) => return Attempt::Done(Err(ExecError::invalid(error))),
        };
        if let Some(nothing) = self.barrier(deadline).await {
            return nothing;
        }
        let result = |answer: Option<Vec<u8>>| answer.map(Bytes::from).ok_or(ExecError::MOVED);
        if query == Query::State {
            return Attempt::Done(result(self.engine.with(|view| query.answer(view))));
        }
        if self.within(deadline, self.end_of_present_locks()).await.is_none() {
            return Attempt::Again;
        }
        let view = self.engine.current();
        let failed = || Err(ExecError::invalid("a query of the link failed on this member; see its log"));
        Attempt::Done(self.long_reads.run(Pool::Reads, move || query.answer(&view)).await.map_or_else(failed, result))
    }
}
