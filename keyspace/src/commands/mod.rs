//! Commands on keys of any type and on databases. The commands of a type are in the folder of that type.
//!
//! # How to add a command
//! 1. Write a handler in the file of its family: `fn name(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) ->
//!    Result<(), CmdError>`, or with `cx: &mut WriteCx<'_>` if it may change the keyspace. `args` begins after the
//!    name; the number of arguments has been checked.
//! 2. Add a row to the `COMMANDS` table at the end of that file. Name, arity and handler go to the family's function,
//!    which adds the group and the ACL category; `Meta { summary: "..", .., ..Meta::BASE }` holds the rest. The flags
//!    `write` and `readonly` follow from the type of the handler.
//! 3. If older builds lack the command, set `level` to the level that introduces it ([`crate::base::level`]).
//! 4. Set `flag::RETURNS_VALUE` if it writes and may reply with values or elements, and `flag::REPEATABLE` if it has
//!    the same result on a replica. Set `record`, `sharding` and the other fields of `Meta` if their defaults do not
//!    fit.
//! 5. Add a new family to `table.rs`.
//!
//! Tests find new commands in the table. They fail until a write has a line in `EVENTS` in `tests/effects.rs`. The
//! replies of Redis are in `tests/peers/lines` at the top of the repository. `tests/peers/random` compares random calls
//! with Redis; its `rules.rs` lists the commands whose replies may differ.
//!
//! # Rules for handlers
//! * Check first, then change, then reply: an `Err` means that nothing has changed. The caller discards what a failed
//!   command wrote to `out`.
//! * Time is `cx.now_ms()`, randomness is `cx.rng()`. No method of `cx` returns an expired key.
//! * Look at a collection with `cx.collection`. Call `cx.edit` or `cx.edit_or_create` only if there is something to
//!   change: both mark the value as changed, and copy what a view shares. They remove a collection that has become
//!   empty.
//! * With each `cx.edit`, report the elements that the command writes to `cx.touch`. Sites merge them one by one.
//! * A change names the event that Redis announces for it (`Event`). `cx.notify` adds further ones.
//! * Call `cx.reserve` before a command creates more memory than its arguments take.
//! * Charge `out.meter()` for work that is not proportional to the arguments or to the reply. Scripts pay for it.
//! * The change log records a write as its row says, by default as the new values of its keys. `cx.record` overrides
//!   that.
//! * Followers discard replies: skip an expensive one if `out.is_muted()`.

mod blocking;
mod divided;
pub(crate) mod event_streams;
pub mod expire;
pub mod generic;
pub(crate) mod load;
pub mod object;
mod publish;
pub(crate) mod random;
mod reach;
pub(crate) mod record;
pub mod scan;
pub mod scripting;
mod search;
pub mod server;
pub(crate) mod show;
pub mod slots;
pub mod sort;
mod table;
mod undo_pop;

pub use self::divided::{DividedCommand, Operation};
pub use self::reach::{Reach, SORT_SPANS_SLOTS, named_keys, reach, reads_unnamed_keys};
pub(crate) use self::reach::{keys_pattern, list_unnamed_keys, only_key, prefixes};
pub(crate) use self::table::is_known;
pub use self::table::{lookup, lookup_full, table};
pub use self::undo_pop::{is_pop, undo_pop};
