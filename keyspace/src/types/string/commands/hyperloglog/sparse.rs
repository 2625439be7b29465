//! The sparse encoding: runs of equal registers, in one or two bytes each.
//!
//! | bits | run |
//! |---|---|
//! | `00llllll` | l + 1 zeros |
//! | `01llllll llllllll` | l + 1 zeros |
//! | `1vvvvvll` | l + 1 registers of the value v + 1 |
//!
//! The bytes depend on the order of changes, because only neighbours of a changed run are merged. Every step here is
//! therefore the same as in Redis, so that both servers keep the same bytes after the same commands. All positions
//! count from the beginning of the string, which has a header.

use std::borrow::Cow;

use super::{CORRUPT, HEADER, REGISTERS};
use crate::base::error::CmdError;

/// The highest value of a register in this encoding.
const MAX_VALUE: u8 = 32;
/// The longest run of registers that are not 0.
const MAX_VALUES: usize = 4;
/// The longest run of zeros in one byte.
const MAX_ZEROS: usize = 64;

/// Maximum length of a valid string: each register has a run of its own, in two bytes.
pub(super) const LONGEST: usize = HEADER + 2 * REGISTERS;

/// Registers of the same value that follow each other.
#[derive(Clone, Copy)]
pub(super) struct Run {
    pub(super) value: u8,
    pub(super) len: usize,
    /// The bytes that encode it.
    pub(super) bytes: usize,
}

impl Run {
    /// The run at a position; `None` at the end, or if its second byte is missing.
    fn at(bytes: &[u8], at: usize) -> Option<Self> {
        let first = *bytes.get(at)?;
        let low = usize::from(first & 0x3f);
        Some(match first >> 6 {
            0 => Self { value: 0, len: low + 1, bytes: 1 },
            1 => Self { value: 0, len: (low << 8 | usize::from(*bytes.get(at + 1)?)) + 1, bytes: 2 },
            _ => Self { value: (first >> 2 & 0x1f) + 1, len: usize::from(first & 3) + 1, bytes: 1 },
        })
    }

    /// Appends a run, unless it is empty.
    fn put(value: u8, len: usize, out: &mut Vec<u8>) {
        match (value, len) {
            (_, 0) => {}
            (0, ..=MAX_ZEROS) => out.push((len - 1) as u8),
            (0, _) => out.extend_from_slice(&(0x4000 | (len - 1) as u16).to_be_bytes()),
            _ => out.push(0x80 | (value - 1) << 2 | (len - 1) as u8),
        }
    }
}

/// Appends a run of zeros.
pub(super) fn put_zeros(len: usize, out: &mut Vec<u8>) {
    Run::put(0, len, out);
}

/// The beginning of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark {
    byte: usize,
    register: usize,
}

impl Mark {
    pub(super) const FIRST: Self = Self { byte: HEADER, register: 0 };
}

/// The run of a register.
struct Found {
    before: Option<Mark>,
    at: Mark,
    run: Run,
}

/// Finds the run of a register. The search begins at a mark, and again at the first run if it ends there: the caller
/// needs the run before.
fn find(bytes: &[u8], from: Mark, register: usize) -> Option<Found> {
    let (mut before, mut at) = (None, from);
    loop {
        let run = Run::at(bytes, at.byte)?;
        if register < at.register + run.len {
            return if before.is_none() && from != Mark::FIRST {
                find(bytes, Mark::FIRST, register)
            } else {
                Some(Found { before, at, run })
            };
        }
        before = Some(at);
        at = Mark { byte: at.byte + run.bytes, register: at.register + run.len };
    }
}

/// The result of raising a register to a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Raised {
    /// The register already had at least this value.
    Not,
    /// The register now has this value.
    Here,
    /// Only the dense encoding can hold the value.
    NeedsDense,
}

/// Raises a register to a value, unless the string would exceed `longest` bytes. The search begins at `from`, which
/// must not be behind the register. It moves on for a next, higher register.
pub(super) fn raise(
    bytes: &mut Cow<'_, [u8]>,
    from: &mut Mark,
    register: usize,
    value: u8,
    longest: usize,
) -> Result<Raised, CmdError> {
    if value > MAX_VALUE {
        return Ok(Raised::NeedsDense);
    }
    let Found { before, at, run } = find(bytes, *from, register).ok_or(CORRUPT)?;
    *from = before.unwrap_or(Mark::FIRST);
    if run.value >= value {
        return Ok(Raised::Not);
    }
    let ahead = register - at.register;
    let mut runs = Vec::with_capacity(5);
    Run::put(run.value, ahead, &mut runs);
    Run::put(value, 1, &mut runs);
    Run::put(run.value, run.len - ahead - 1, &mut runs);
    if runs.len() > run.bytes && bytes.len() + runs.len() - run.bytes > longest {
        return Ok(Raised::NeedsDense);
    }
    let bytes = bytes.to_mut();
    bytes.splice(at.byte..at.byte + run.bytes, runs);
    merge(bytes, from.byte);
    Ok(Raised::Here)
}

/// Merges equal runs near a change. It looks at five runs, and a merge counts as one.
fn merge(bytes: &mut Vec<u8>, mut at: usize) {
    for _ in 0..5 {
        let Some(run) = Run::at(bytes, at) else { return };
        let next = Run::at(bytes, at + run.bytes).filter(|next| run.value > 0 && next.value == run.value);
        match next {
            Some(next) if run.len + next.len <= MAX_VALUES => {
                bytes[at + 1] += run.len as u8;
                bytes.remove(at);
            }
            _ => at += run.bytes,
        }
    }
}

/// Passes each run to `each`, with its first register.
pub(super) fn for_each_run(bytes: &[u8], mut each: impl FnMut(usize, Run)) -> Result<(), CmdError> {
    let mut at = Mark::FIRST;
    while at.byte < bytes.len() {
        let run = Run::at(bytes, at.byte).filter(|run| at.register + run.len <= REGISTERS).ok_or(CORRUPT)?;
        each(at.register, run);
        at = Mark { byte: at.byte + run.bytes, register: at.register + run.len };
    }
    if at.register == REGISTERS { Ok(()) } else { Err(CORRUPT) }
}
