//! Indexes and queries on a real keyspace, without a server.

mod aggregations;
mod definitions;
mod limits;
mod random;
mod replica;
mod sharing;
mod syntax;
mod vectors;
