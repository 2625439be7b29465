//! Indexes and queries on a real keyspace, without a server.

mod aggregations;
mod definitions;
mod expressions;
mod hybrid;
mod limits;
mod options;
mod random;
mod replica;
mod sharing;
mod syntax;
mod vectors;
