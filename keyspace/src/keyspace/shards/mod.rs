//! Applies the entries that concern several shards: transactions, moves of buckets, and the tenant's change log.
//!
//! Shards never talk to each other. A member drives each protocol by proposing *steps* to the shards' logs, and
//! carries their replies from one shard to the next. It may repeat a step, or die between two.
//!
//! A new step needs a variant and its encoding in `keyspace/src/steps.rs`, an arm in `dispatch.rs`, and a feature
//! level. `obstacles.rs` lets every step pass, so the step itself must check the locks and the buckets that it needs.
//!
//! | topic | files |
//! |---|---|
//! | whether an ordinary unit may run here | `obstacles.rs`; `claims.rs` for the leader's guess before it proposes the unit |
//! | which function runs a step | `dispatch.rs` |
//! | transactions | `transactions.rs`, which has the protocol and lists its other files |
//! | moves of buckets | `moves.rs`, which has the protocol and the source's side; `adoption.rs`, `bucket_keys.rs` |
//! | one state from the states of all shards | `joining.rs` |
//! | changes of colocation rules | `colocation.rs`, `departures.rs` |
//! | the change log | `outbox.rs` |

mod adoption;
mod batches;
mod bucket_keys;
pub(super) mod claims;
mod colocation;
pub(super) mod departures;
mod dispatch;
mod gathering;
mod joining;
pub(super) mod list_ends;
mod locking;
mod moves;
mod obstacles;
mod outbox;
mod parts;
mod promises;
mod transactions;
