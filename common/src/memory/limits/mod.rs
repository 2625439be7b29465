//! Compares the stored data with its limits: says how much to evict, and when clients get `-OOM`.
//!
//! # The model
//!
//! Nothing here allocates data, evicts or waits. Replicas and settings report figures (the methods `note_*` and
//! `set_*`), and sessions and the eviction ask questions. An answer takes three steps:
//!
//! 1. **Count.** The *ledger* decides which bytes count towards `maxmemory`. A quota counts only stored data.
//! 2. **Compare.** The methods `beyond_*` return the bytes above a limit, or 0.
//! 3. **Decide.** If a limit is exceeded and the replica can evict, it does so, and writes wait while it is far behind.
//!    If it cannot evict, commands that need memory get `-OOM`.
//!
//! | limit | applies to | compared in |
//! |---|---|---|
//! | `maxmemory` | what the ledger counts, for all tenants together | `maxmemory.rs` |
//! | a tenant's quota | its stored data in all shards | `maxmemory.rs`; its ceiling is in `quota.rs` |
//! | `memory-limit` | what the ledger counts, if `maxmemory` is not set or does not hold | `process.rs` |
//! | `flash-max-bytes` | all data of the member's replicas with flash | `other_limits.rs` |
//! | the capacity of other members | the data and the indexes of one replica | `other_limits.rs` |
//! | `index-memory` | a tenant's search indexes on this member | `indexes.rs` |
//!
//! | file | job |
//! |---|---|
//! | `role.rs` | says whose figures `self` holds; **read it first** |
//! | `ledger.rs`, `unexplained.rs` | step 1 |
//! | `deferral.rs` | the bytes of a site that step 2 leaves out for a while |
//! | `verdict.rs`, `exceeded.rs` | step 3, and the limit that an `-OOM` names |
//! | `reports.rs` | the periodic sample, and warnings, log lines and accounts for operators |
//! | `tenant.rs`, `code.rs` | the limits in a tenant's catalog record, and the share of its compiled scripts |
//!
//! All of these are methods of [`Metrics`](crate::metrics::Metrics), because every member, tenant and replica has one,
//! and released programs call them there. Their state is in `figures.rs`.
//!
//! # Invariants
//!
//! * The answers differ between members, so the result of an entry must not depend on one. An answer reaches the
//!   replicated state only within an entry, such as an eviction or a ceiling.
//! * A limit of 0 is none.
//! * Each figure is an atomic of its own, so two of them may be from different moments. A difference of two figures
//!   must saturate.
//! * Sessions ask `is_memory_used_up` and `is_eviction_behind` for each command that needs memory. So the test for a
//!   limit that is not set must stay a few loads.
//!
//! # To add a limit
//!
//! Write its `beyond_*`. Use it in `excess_memory`, `is_eviction_behind` and `exceeds_limits` (`verdict.rs`), or in
//! `beyond_other_limits`, which all three ask. Then give it a [`DataLimit`](super::DataLimit) and a text in
//! `exceeded.rs`.

mod code;
mod deferral;
mod exceeded;
mod indexes;
mod ledger;
mod maxmemory;
mod other_limits;
mod process;
mod quota;
mod reports;
mod role;
mod tenant;
mod unexplained;
mod verdict;
