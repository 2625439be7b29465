//! Search queries in transactions.
//!
//! Every replica would need the same reply to a query in the log, but each builds its own indexes. So only a
//! transaction that writes nothing can have queries. They run first, each at its own instant. The reads of keys follow,
//! with the check of WATCH, which thereby also covers the instants of the queries.

use bytes::Bytes;
use quorate_common::memory::local::Charge;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Group, flag};

use super::Session;
use crate::dispatch::{Class, Entry, Resolved, SessionOp};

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

impl Session {
    /// Runs queries, each with the database that its transaction has selected for it.
    pub(super) async fn run_queries<'c>(&mut self, queries: &[(u16, &'c Resolved<'c>)]) -> QueryReplies {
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

        let charge = self.shared.metrics.local.shared_charge();
        charge.set(array.len());
        QueryReplies { array, _charge: charge }
    }
}
