//! Keys expire when they should: a relative TTL after that time has passed, an absolute one at the true time, whatever
//! a minority of the clocks shows. A TTL only ever decreases.
//!
//! The Raft paper does not cover this, and the model for linearizability lets a key with a TTL vanish at any moment. If
//! the clocks drift, the oracle only checks that no TTL exceeds the requested one. If a majority of them is set wrong,
//! time may also go back, which prolongs any TTL.

use std::collections::BTreeMap;

use crate::record::history::{Act, Op, Outcome, Ret};
use crate::record::trace::Trace;

pub const NAME: &str = "keys expire on time";

/// TTLs are reported in whole milliseconds. Value in nanoseconds.
const ROUNDING: u64 = 2 * MS;
const MS: u64 = 1_000_000;

/// How exactly keys must expire.
#[derive(Clone, Copy, Debug)]
pub struct Precision {
    /// Maximum drift of group time in percent.
    pub percent: u64,
    /// Maximum additional offset in nanoseconds.
    pub slack: u64,
    /// The true time at the start of the run, in nanoseconds since 1970.
    pub epoch: u64,
}

/// When a key expires, in nanoseconds.
#[derive(Clone, Copy)]
enum End {
    /// Relative to the write.
    After(u64),
    /// Absolute, since 1970.
    At(u64),
}

/// A write to a key with a TTL.
struct Write<'a> {
    op: &'a Op,
    /// When it had certainly taken effect.
    by: Option<u64>,
    end: Option<End>,
}

impl Write<'_> {
    /// The earliest time at which the key may have expired.
    fn earliest(&self, precision: Precision) -> Option<u64> {
        let Precision { percent, slack, epoch } = precision;
        Some(match self.end? {
            End::After(time) => (self.op.call + time * (100 - percent) / 100).saturating_sub(slack),
            End::At(at) => at.saturating_sub(epoch + slack),
        })
    }

    /// The time after which no read may show the key.
    fn latest(&self, precision: Precision) -> Option<u64> {
        let Precision { percent, slack, epoch } = precision;
        Some(match self.end? {
            End::After(time) => self.by? + time * (100 + percent) / 100 + slack,
            End::At(at) => self.by?.max(at.saturating_sub(epoch)) + slack,
        })
    }

    /// Whether the write explains this reply to PTTL.
    fn explains(&self, left: u64, asked: &Op, precision: Option<Precision>) -> bool {
        let Some(end) = self.end else { return false };
        let Some(Precision { percent, slack, epoch }) = precision else {
            return matches!(end, End::At(_)) || matches!(end, End::After(time) if left <= time + ROUNDING);
        };
        let (least, most) = match end {
            End::After(time) => {
                let passed = self.by.map_or(0, |by| asked.call.saturating_sub(by)) * (100 - percent) / 100;
                let longest = asked.ret.saturating_sub(self.op.call) * (100 + percent) / 100;
                (time.saturating_sub(longest), time.saturating_sub(passed))
            }
            End::At(at) => (at.saturating_sub(epoch + asked.ret), at.saturating_sub(epoch + asked.call)),
        };
        least <= left + slack && left <= most + slack
    }
}

/// `precision` is `None` if a majority of the clocks may be wrong.
pub fn check(ops: &[Op], precision: Option<Precision>, trace: &Trace) {
    let mut keys: BTreeMap<(usize, u8), Vec<&Op>> = BTreeMap::new();
    for op in ops.iter().filter(|op| op.cmds.len() == 1) {
        keys.entry((op.object, op.cmds[0].key)).or_default().push(op);
    }
    for ops in keys.values() {
        let writes: Vec<Write<'_>> = ops.iter().filter_map(|op| write(op)).collect();
        if writes.iter().all(|write| write.end.is_none()) {
            continue;
        }
        for op in ops {
            let Outcome::Done(rets) = &op.outcome else { continue };
            if let Err(why) = judge(op, &rets[0], &writes, precision) {
                trace.violation_by(NAME, format!("{op}\n    {why}"), vec![(op.client, op.call)]);
                return;
            }
        }
    }
}

fn write(op: &Op) -> Option<Write<'_>> {
    let by = match &op.outcome {
        Outcome::Done(_) => Some(op.ret),
        Outcome::Unknown(_) => None,
        Outcome::Aborted | Outcome::Failed(_) => return None,
    };
    let end = match &op.cmds[0].act {
        Act::SetPx(_, ms) => Some(End::After(ms * MS)),
        Act::SetPxAt(_, ms) => Some(End::At(ms * MS)),
        Act::SetNx(_) if op.outcome == Outcome::Done(vec![Ret::Nil]) => return None,
        act if act.is_read() => return None,
        _ => None,
    };
    Some(Write { op, by, end })
}

fn judge(op: &Op, ret: &Ret, writes: &[Write<'_>], precision: Option<Precision>) -> Result<(), String> {
    let mut asked = writes.iter().filter(|write| write.op.call < op.ret);
    match (&op.cmds[0].act, ret, precision) {
        (Act::Pttl, Ret::Int(left), _) if *left >= 0 => {
            let left = left.unsigned_abs() * MS;
            let explained = asked.any(|write| write.explains(left, op, precision));
            expect(explained, || "no TTL that was asked for has that much left".into())
        }
        (Act::Get, Ret::Text(text), Some(precision)) => {
            let mut late = asked
                .filter(|write| write.op.cmds[0].act.token() == Some(text.as_str()))
                .filter(|write| write.latest(precision).is_some_and(|end| end < op.call));
            late.next().map_or(Ok(()), |write| Err(format!("it returned an expired write: {}", write.op)))
        }
        (Act::Get, Ret::Nil, Some(precision))
        | (Act::Pttl, Ret::Int(-2), Some(precision))
        | (Act::Listed(_), Ret::Int(0), Some(precision))
        | (Act::SetNx(_), Ret::Done, Some(precision)) => {
            let others = || writes.iter().filter(|write| !std::ptr::eq(write.op, op));
            let before = |write: &Write<'_>| write.by.is_some_and(|by| by < op.call);
            let gone = |write: &Write<'_>| {
                let over = |next: &Write<'_>| before(next) && write.by.is_some_and(|by| by < next.op.call);
                write.earliest(precision).is_some_and(|end| end <= op.ret) && !others().any(over)
            };
            let empty = !others().any(before) || others().any(gone) || others().any(|w| w.op.cmds[0].act == Act::Del);
            expect(empty, || "the last write has not expired yet".into())
        }
        _ => Ok(()),
    }
}

fn expect(holds: bool, words: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(words()) }
}
