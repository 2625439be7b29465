//! All that a member decides about its memory. [`crate::metrics`] only reports the figures.
//!
//! # The limit of the process
//!
//! `memory-limit` is the memory at which the kernel kills the member. `maxmemory` limits only the data; the rest is the
//! *headroom*, which all work shares. One [`Headroom`] owns it, with these parts:
//!
//! | file | job |
//! |---|---|
//! | `sample.rs`, `control_group.rs` | measure what is in use |
//! | `marks.rs` | divides the limit into marks and *shares* |
//! | `policy.rs` | decides whether work may allocate: a pure function, and a table with a row for each [`Need`] |
//! | `reservation.rs` | the guard that admitted work holds, and the sums of all such guards |
//! | `queue.rs` | the work that waits for a reservation |
//! | `relief.rs` | the work that gives memory back, for which log entries wait |
//!
//! Rules for code that allocates in proportion to its input:
//!
//! 1. Reserve before you allocate. Reserve all at once, and hold no reservation while you wait for one, so that waits
//!    cannot deadlock. The exception is a write: its session keeps the [`Need::Request`] while the unit waits for a
//!    [`Need::Proposal`]. The copies of the two count only once (`reservation.rs`), and that wait has a timeout.
//! 2. Refuse a write before its proposal. The reply to a committed write needs no reservation, because the *budget* of
//!    its entry has bounded it.
//! 3. A cache takes at most a [share](Headroom::share).
//! 4. Work that can neither wait nor fail reacts to the [`Pressure`]: it hurries, or spills to a file.
//!
//! # Which guard to take
//!
//! The four guards are independent, so one piece of work may need several.
//!
//! | guard | take it | effect |
//! |---|---|---|
//! | [`Reservation`] | before you allocate | may wait or fail; other work cannot be admitted to the same bytes |
//! | [`Charge`](local::Charge) | while you keep memory for a tenant | adds the bytes to one of the tenant's accounts |
//! | [`Hold`] | while you keep data that may have left the state | its bytes do not count towards `maxmemory` |
//! | [`Relief`] | while you do work that frees memory and ends by itself | entries may wait for that work |
//!
//! # The limits of data and of tenants
//!
//! | file | decides |
//! |---|---|
//! | `local.rs`, `local/work.rs` | how much memory a tenant's clients, and the member's work for it, may take |
//! | `limits/` | whether the data exceeds `maxmemory` or a quota, and how much to evict |

mod control_group;
mod count;
mod figures;
mod headroom;
mod hold;
mod limits;
pub mod local;
mod marks;
mod outcomes;
mod policy;
mod queue;
mod relief;
mod reservation;
pub(crate) mod sample;
pub mod shard_sizes;

pub(crate) use self::figures::{Accounting, Ledger, TenantLimits};
pub use self::headroom::Headroom;
pub use self::hold::Hold;
pub use self::outcomes::{DataLimit, Deferred, Fit, IndexShortage, Room, SWEEP_PERCENT};
pub use self::policy::{
    Limit, Need, OwnLimit, Pressure, QUICK_ANSWER_BYTES, is_no_room_for_reply, no_room_for_reply, no_room_for_request,
};
pub use self::relief::{Frees, Relief};
pub use self::reservation::Reservation;
