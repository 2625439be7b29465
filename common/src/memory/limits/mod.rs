//! Compares the stored data with its limits.
//!
//! | file | decides |
//! |---|---|
//! | `ledger.rs` | which allocated bytes count towards `maxmemory` |
//! | `maxmemory.rs` | whether `maxmemory` or a quota is reached, and how much to evict |
//! | `exceeded.rs` | which limit an `-OOM` names |
//! | `quota.rs` | the ceiling of a tenant's stored data |
//! | `tenant.rs` | whether the quota and the limit of local memory apply to a tenant |
//! | `indexes.rs` | whether a tenant's search indexes exceed their limit, and when a rescan pauses |
//! | `code.rs` | the memory of a tenant's compiled scripts |
//! | `process.rs` | how much data fits into `memory-limit` |
//!
//! The decisions are methods of [`Metrics`](crate::metrics::Metrics), because every member, tenant and replica has one,
//! and released programs call them there. Their state is in `figures.rs`.
//!
//! So `self` has one of three roles, and many methods first test which:
//!
//! | `self` belongs to | test | its field `memory_limit` |
//! |---|---|---|
//! | the member, and so to `default` and its primary shard | `measures_process()` | `maxmemory` |
//! | another shard of `default` | `accounting.shares_limit` | `maxmemory`, but the member's metrics decide |
//! | another tenant, or one of its shards | `shard_sizes().is_some()` | the tenant's quota |
//!
//! Despite its name, that field is never the setting `memory-limit`, which `process_limit()` returns.

mod code;
mod exceeded;
mod indexes;
mod ledger;
mod maxmemory;
mod process;
mod quota;
mod tenant;
