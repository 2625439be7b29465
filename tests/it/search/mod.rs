//! Search indexes in a running cluster. The crate `search` tests what queries mean.

mod commands;
mod consistency;
mod files;
mod helpers;
mod indexer;
mod instants;
mod replies;
mod stalls;
mod storage;
mod texts;
mod transactions;
