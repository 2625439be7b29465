//! Search queries in transactions.
//!
//! Every replica would need the same reply to a query in the log, but each builds its own indexes. So only a
//! transaction that writes nothing can have queries. It takes one [`ReadView`], on which its queries run first, and
//! then its reads of keys, with the check of WATCH. If a shard gives up that view, the transaction starts over.

use std::sync::Arc;

use bytes::Bytes;
use quorate_common::hub::Take;
use quorate_common::memory::local::Charge;
use quorate_keyspace::ALL_BUCKETS;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Group, flag};
use quorate_shard::shard::executor::{ExecError, ViewDemand};
use quorate_shard::tenant::ReadView;

use super::Session;
use crate::dispatch::{Class, Entry, Resolved, SessionOp, slices};

/// redis-py's pipelines use MULTI by default.
const QUERY_WITH_WRITE: CmdError = CmdError::fixed(
    "EXECABORT Transaction discarded because it has both a search query and a write; nothing was changed. Send the query \
     outside MULTI; in redis-py, use pipeline(transaction=False)",
);

fn reads_index(entry: &Entry) -> bool {
    entry.meta.group == Group::Search && entry.class == Class::Server && entry.has(flag::READONLY)
}

/// Whether a command runs before the rest of its transaction. A cursor must not advance if EXEC returns null, so its
/// commands keep their place.
pub(super) fn runs_first(entry: &Entry) -> bool {
    reads_index(entry) && !matches!(entry.session_op(), Some(SessionOp::ReadCursor | SessionOp::DeleteCursor))
}

/// Fails if a transaction has both a query and a command that needs the log.
pub(super) fn check_queries(calls: &[Resolved<'_>]) -> Result<(), CmdError> {
    let entries = || calls.iter().flatten().map(|call| call.entry);
    let writes = |entry: &Entry| matches!(entry.class, Class::Write | Class::Publish);
    if entries().any(reads_index) && entries().any(writes) { Err(QUERY_WITH_WRITE) } else { Ok(()) }
}

/// The replies to the queries of a transaction, as one array.
pub(super) struct QueryReplies {
    pub(super) array: Bytes,
    _charge: Charge,
}

/// The view of a transaction, while its queries run.
pub(super) struct QueryView {
    /// `None` once a shard has given it up.
    pub(super) view: Option<Arc<ReadView>>,
}

impl Session {
    /// Takes the view for the queries of a transaction, and for its other reads if it `reads_keys`. `None` if it has no
    /// valid query, or during an upgrade.
    pub(super) async fn view_for_queries<'c>(
        &mut self,
        queries: &[(u16, &'c Resolved<'c>)],
        reads_keys: bool,
        notices: Option<(Proto, Take)>,
    ) -> Result<Option<Arc<ReadView>>, ExecError> {
        let empty = ViewDemand::new(self.read_mode(), self.shared.settings.write_timeout());
        let mut demand = empty.clone();
        for call in queries.iter().filter_map(|(_, call)| call.as_ref().ok()) {
            // The other commands get their errors when they run.
            if let Ok(request) = quorate_search::Request::parse(&slices(call.request), None) {
                demand = demand.with_query(&request);
            }
        }

        let router = self.shared.groups();
        if demand == empty || !router.has_read_views() {
            return Ok(None);
        }
        let demand = if reads_keys { demand.with_keys() } else { demand };
        let view = self.socket.meanwhile(notices, router.read_view(&demand, ALL_BUCKETS)).await?;
        Ok(Some(Arc::new(view)))
    }

    /// Runs queries, each with the database that its transaction has selected for it. Fails with [`ExecError::MOVED`]
    /// if a shard has given up the view.
    pub(super) async fn run_queries<'c>(
        &mut self,
        queries: &[(u16, &'c Resolved<'c>)],
        view: Option<Arc<ReadView>>,
    ) -> Result<QueryReplies, ExecError> {
        self.query_view = view.map(|view| Box::new(QueryView { view: Some(view) }));
        let earlier_replies = std::mem::replace(&mut self.out, ReplyBuf::new(self.state.proto));
        let own_db = self.state.db;
        self.state.in_exec = true;

        self.out.array(queries.len());
        for (db, call) in queries {
            self.state.db = *db;
            self.server_step(call).await;
        }

        self.state.in_exec = false;
        self.state.db = own_db;
        let array = std::mem::replace(&mut self.out, earlier_replies).take();
        self.charge_output();
        if self.query_view.take().is_some_and(|used| used.view.is_none()) {
            return Err(ExecError::MOVED);
        }

        let charge = self.shared.metrics.local.shared_charge();
        charge.set(array.len());
        Ok(QueryReplies { array, _charge: charge })
    }
}
