//! Sorted sets and the commands on them.
//!
//! Other commands use these parts of [`ZSet`]:
//!
//! | to | call | cost for n members |
//! |---|---|---|
//! | read a score | `get(member)` | O(1) |
//! | read all members in ascending order, or from the end with `rev` | `iter()` | O(1) each |
//! | find scores in a range, such as `1.0..2.0` or `(Bound, Bound)` | `range(by_score(scores))` | O(log n), then O(1) each |
//! | change a score | `insert(member, score, &ZSetLimits::new(cx.group()))` | O(log n) |
//! | make a sorted set of many members | `ZSet::of(&entries, &limits)` | O(n log n), several times faster than `insert` |
//!
//! A score is never NaN.

pub(crate) mod commands;
mod encoding;
mod exchange;
mod packed;
mod score;
mod table;
mod value;

pub(crate) use self::score::{Entry, in_order};
pub(crate) use self::value::{ZSet, ZSetLimits, ZSetRef};
