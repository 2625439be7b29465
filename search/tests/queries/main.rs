//! Indexes and queries on a real keyspace, without a server.

mod aggregations;
mod definitions;
mod explanations;
mod expressions;
mod grammar;
mod highlights;
mod hybrid;
mod limits;
mod options;
mod positions;
mod prefixes;
mod random;
mod replica;
mod revisions;
mod scores;
mod sharing;
mod syntax;
mod vectors;
