//! Search indexes in a running cluster. The crate `search` tests what queries mean.

mod commands;
mod consistency;
mod files;
mod helpers;
mod indexer;
mod replies;
mod storage;
mod texts;
