//! The deterministic state machine of Quorate: data types, commands, expiry, and snapshots of them.
//!
//! Entries of the replicated log go into [`Keyspace::apply`]; reads run beside it. Equal entries must give the same
//! state on every member, so nothing here reads a clock, generates random numbers, does IO or starts a thread: time and
//! random seeds are arguments. The dependencies in `Cargo.toml` and the bans in `clippy.toml` enforce this.
//!
//! The layers, from the ground up; each imports only those before it:
//!
//! | layer | holds |
//! |---|---|
//! | `base` | errors, arguments, replies, numbers, patterns, settings |
//! | `acl` | the definitions of users |
//! | `trie` | the ordered map that holds keys and elements |
//! | `effects` | events, changed keys and messages of an entry |
//! | `chunking`, `rdb`, `sequence` | splitting values into chunks, the value format of DUMP, and ordered collections |
//! | `schema` | the definitions of search indexes |
//! | `flash` | blocks on flash, and cache misses |
//! | `types`, `item` | the types of values, and a key with its value |
//! | `state` | databases, and views of them |
//! | `cx` | the interface of command handlers to the keyspace |
//! | `spec` | the description of a command |
//! | `commands`, `types::*::commands` | the commands |
//! | `scripts`, `keyspace`, `read`, `entry`, `steps`, `event_streams`, `sites`, `snapshot`, `export`, `work`, `documents` | running scripts, entries and reads; the bytes of the log, of pages and of snapshots; what search indexes read |

pub mod acl;
pub mod base;
mod chunking;
pub mod commands;
mod compat;
pub mod cuts;
pub mod cx;
mod documents;
pub mod effects;
pub mod entry;
#[doc(hidden)]
pub mod event_streams;
pub mod export;
pub mod flash;
pub mod inspect;
pub mod item;
pub mod keyspace;
mod panics;
mod portable;
mod preconditions;
pub mod rdb;
mod read;
pub mod record_transfer;
pub mod schema;
mod scripts;
pub mod sequence;
pub mod sites;
pub mod snapshot;
pub mod spec;
mod state;
pub mod steps;
pub mod trie;
mod types;
pub mod watches;
pub mod work;

pub use base::admission::{Admission, USERS_CHANGED};
pub use base::args::Args;
pub use base::buckets::{ALL_BUCKETS, Buckets, Obstacle, bucket_of};
pub use base::buffer::block_bytes;
pub use base::ceiling::Ceiling;
pub use base::colocation::Colocation;
pub use base::dialect::Dialect;
pub use base::error::{CmdError, Corrupt};
pub use base::hasher::{SLOTS, slot_of};
pub use base::level::{LEVEL, Level};
pub use base::rejection::Rejection;
pub use base::relocate::{Allocation, MoveCounts, MovePlan};
pub use base::reply::{Proto, ReplyBuf};
pub use base::settings::{Setting, Settings};
pub use base::time::ShardTime;
pub use base::{args, colocation, error, eviction, glob, level, number, reply, settings};
pub use commands::{is_pop, undo_pop};
pub use compat::Lock;
pub use cx::{Moment, Probe, ScriptSwitch};
pub use documents::Document;
pub use effects::{ChangePosition, DeniedCall, Effect, Event, Interests, Outcome, ScriptCalls};
pub use entry::{
    CallReply, Origin, Stamp, UnitHead, UnitKind, Watch, encode_call_unit, encode_cancel_unit, encode_close_unit,
    encode_create_unit, encode_entry, encode_entry_at, encode_expire_unit, encode_level_unit, encode_open_unit,
    encode_panic_unit, encode_script_unit, encode_setting_unit, encode_suspend_unit, encode_unit,
    encode_waiting_call_unit,
};
pub use keyspace::{
    Applied, ApplyOptions, DefragCursor, Departures, EvictionSample, Evictor, Excess, FlashUsage, IndexChanges,
    Keyspace, MIN_FLASH_BUDGET, SlotClaim, SweepBatch, SweepGoal, SweepPlan, Sweeper, discarded_by_shard,
};
// The name in earlier releases. `compat.rs` lies in a lower layer than this type.
pub use keyspace::SlotClaim as Claim;
pub use portable::Portable;
#[doc(hidden)]
pub use quorate_lua::await_script_turn;
pub use quorate_lua::cache::{Account as CodeAccount, CodeCache, limit_code_of_threads};
pub use quorate_lua::{LocalFailure, check_memory as check_script_memory, limit_large_scripts};
pub use read::{Budget, NEEDS_LOG, ReadRun, WRITES};
pub use scripts::{CodeLoad, SERVER_COMMANDS, categories_in_scripts};
pub use snapshot::Restore;
pub use state::blocking::waiters::{CallId, CallOwner};
pub use state::garbage::Garbage;
pub use state::link::{Link, LinkPosition, LinkRoute, LinkStep};
pub use state::prefetch::Prefetch;
pub use state::shards::layout::{Layout, Move};
pub use state::shards::locks::{Decision, ShardLock, TransactionId};
pub use state::shards::parcel::Parcel;
pub use state::sites::tombstones::Tombstones;
pub use state::subscribers::{SubscriberReport, TopicKind};
pub use state::users::{CHANGED_USER, StoredUser, StoredUsers, UserChange};
pub use state::uses::KeyUse;
pub use state::view::{DbInfo, ShowView, View};

/// The name of [`record_transfer`] in earlier releases.
pub mod relay {
    pub use crate::record_transfer::*;
}
