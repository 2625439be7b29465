//! Search indexes, and the queries that use them.
//!
//! An index is *derived*: each replica builds its own from its keys and from the replicated definitions. No replicated
//! byte depends on it, so a release can change everything here. The crate has no tasks, clock or IO. It reads views of
//! the keyspace, and its caller decides when to do so (`shard/src/shard/indexer/`).
//!
//! A query passes through these types:
//!
//! 1. [`Request`] is the parsed command.
//! 2. [`Indexes::answer`] runs it in one shard, and returns an [`Answer`].
//! 3. [`Request::merge`] turns the answers of all shards into an [`Outcome`], which writes the reply.
//!
//! | module | contents |
//! |---|---|
//! | `budget`, `value`, `words`, `place`, `renumbering` | limits of a query, values of rows, tokens and stems, coordinates, compaction |
//! | `content` | reads the fields of a hash or a JSON document |
//! | `expression` | computes the expressions of APPLY and FILTER |
//! | `vector` | distances, exact search and the HNSW graph |
//! | `index` | one index: its documents, and a structure for each field |
//! | `query` | parses a query, finds its matches, and scores them |
//! | `highlight` | marks the matching words of a text, and summarizes it |
//! | `row`, `aggregate` | rows of results, and the steps of FT.AGGREGATE |
//! | `request` | the arguments of the commands |
//! | `answer`, `shard_query` | one shard's part of a result |
//! | `indexes` | all indexes of a replica, and how they follow its changes |
//! | `reply` | merges the parts, and writes the replies |

mod aggregate;
mod answer;
mod budget;
mod content;
mod expression;
mod growth;
mod highlight;
mod index;
mod indexes;
mod place;
mod query;
mod renumbering;
mod reply;
mod request;
mod row;
mod shard_query;
mod value;
mod vector;
mod words;

pub use answer::Answer;
pub use budget::{Budget, Limits};
pub use index::documents::DocumentCount;
pub use index::status::{IndexStatus, Memory};
pub use indexes::{Compaction, Indexes};
#[doc(hidden)]
pub use indexes::{IndexWork, SharedIndex};
pub use reply::{KeyBatch, Outcome, Rows};
pub use request::{CursorOptions, Request};
pub use shard_query::KEYS_PER_BATCH;
