//! A HyperLogLog as a string: a header, and the registers in one of two encodings.
//!
//! | bytes | content |
//! |---|---|
//! | 0–3 | `HYLL` |
//! | 4 | encoding: 0 dense, 1 sparse |
//! | 5–7 | unused |
//! | 8–15 | the estimated cardinality, little-endian; invalid if the highest bit is set |

use std::borrow::Cow;

use super::estimate::{self, Histogram};
use super::sparse::{self, Mark, Raised};
use super::{CORRUPT, HEADER, REGISTERS, dense};
use crate::base::error::CmdError;
use crate::types::string::Str;

const NOT_A_HYPERLOGLOG: CmdError = CmdError::fixed("WRONGTYPE Key is not a valid HyperLogLog string value.");

const MAGIC: &[u8] = b"HYLL";
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// The byte with the bit that makes the stored cardinality invalid.
const STALE_AT: usize = 15;
const STALE: u8 = 0x80;

/// All registers, one in each byte.
pub(super) type Registers = [u8; REGISTERS];

/// Whether a string begins like a sparse HyperLogLog.
pub(super) fn is_sparse(string: Str<'_>) -> bool {
    string.range(0, MAGIC.len() + 1).ends_with(&[SPARSE])
}

/// A string that is a HyperLogLog. It is copied when it changes.
pub(super) struct HyperLogLog<'a> {
    bytes: Cow<'a, [u8]>,
    changed: bool,
}

impl<'a> HyperLogLog<'a> {
    /// The value of a missing key.
    pub(super) fn new() -> Self {
        let mut bytes = [MAGIC, &[SPARSE], &[0; HEADER - 5]].concat();
        bytes[STALE_AT] = STALE;
        sparse::put_zeros(REGISTERS, &mut bytes);
        Self { bytes: Cow::Owned(bytes), changed: true }
    }

    /// The value of a string. Only the length and the header are checked here.
    pub(super) fn open(string: Str<'a>) -> Result<Self, CmdError> {
        let header = string.range(0, HEADER);
        let valid = header.len() == HEADER
            && header.starts_with(MAGIC)
            && match header[4] {
                DENSE => string.len() == HEADER + dense::LEN,
                encoding => encoding == SPARSE,
            };
        match string.len() {
            _ if !valid => Err(NOT_A_HYPERLOGLOG),
            ..=sparse::LONGEST => Ok(Self { bytes: string.whole(), changed: false }),
            _ => Err(CORRUPT),
        }
    }

    pub(super) fn is_dense(&self) -> bool {
        self.bytes[4] == DENSE
    }

    /// The whole string.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The whole string, if it differs from the stored one.
    pub(super) fn into_changed(self) -> Option<Vec<u8>> {
        self.changed.then(|| self.bytes.into_owned())
    }

    /// Marks the stored cardinality as invalid.
    pub(super) fn invalidate(&mut self) {
        self.bytes.to_mut()[STALE_AT] |= STALE;
        self.changed = true;
    }

    /// Adds an element. A sparse string of more than `longest` bytes becomes dense.
    pub(super) fn add(&mut self, element: &[u8], longest: usize) -> Result<(), CmdError> {
        let (register, value) = estimate::register_of(element);
        let mut from = Mark::FIRST;
        self.raise(&mut from, register, value, longest)
    }

    /// Adds several elements. Each one that raises a register searches a sparse string, so with many it is decoded
    /// first: most do not raise any.
    pub(super) fn add_all(&mut self, elements: &[&[u8]], longest: usize) -> Result<(), CmdError> {
        const MANY: usize = 16;
        if elements.len() < MANY || self.is_dense() {
            return elements.iter().try_for_each(|element| self.add(element, longest));
        }
        let mut known: Registers = [0; REGISTERS];
        self.merge_into(&mut known)?;
        for (register, value) in elements.iter().map(|element| estimate::register_of(element)) {
            if known[register] < value {
                known[register] = value;
                let mut from = Mark::FIRST;
                self.raise(&mut from, register, value, longest)?;
            }
        }
        Ok(())
    }

    /// Raises registers to these values.
    pub(super) fn raise_all(&mut self, values: &Registers, longest: usize) -> Result<(), CmdError> {
        let mut from = Mark::FIRST;
        let mut values = values.iter().enumerate().filter(|(_, value)| **value > 0);
        values.try_for_each(|(register, value)| self.raise(&mut from, register, *value, longest))
    }

    fn raise(&mut self, from: &mut Mark, register: usize, value: u8, longest: usize) -> Result<(), CmdError> {
        if !self.is_dense() {
            match sparse::raise(&mut self.bytes, from, register, value, longest)? {
                Raised::Not => return Ok(()),
                Raised::Here => {
                    self.invalidate();
                    return Ok(());
                }
                Raised::NeedsDense => self.make_dense()?,
            }
        }
        if dense::get(&self.bytes[HEADER..], register) < value {
            dense::set(&mut self.bytes.to_mut()[HEADER..], register, value);
            self.invalidate();
        }
        Ok(())
    }

    /// Changes to the dense encoding.
    pub(super) fn make_dense(&mut self) -> Result<(), CmdError> {
        if self.is_dense() {
            return Ok(());
        }
        let mut bytes = vec![0; HEADER + dense::LEN];
        let (header, registers) = bytes.split_at_mut(HEADER);
        header.copy_from_slice(&self.bytes[..HEADER]);
        header[4] = DENSE;
        sparse::for_each_run(&self.bytes, |first, run| {
            if run.value > 0 {
                (first..first + run.len).for_each(|register| dense::set(registers, register, run.value));
            }
        })?;
        *self = Self { bytes: Cow::Owned(bytes), changed: true };
        Ok(())
    }

    /// Raises registers to the values here.
    pub(super) fn merge_into(&self, registers: &mut Registers) -> Result<(), CmdError> {
        if self.is_dense() {
            for (registers, values) in
                registers.as_chunks_mut::<4>().0.iter_mut().zip(dense::fours(&self.bytes[HEADER..]))
            {
                *registers = std::array::from_fn(|at| values[at].max(registers[at]));
            }
            return Ok(());
        }
        sparse::for_each_run(&self.bytes, |first, run| {
            if run.value > 0 {
                let registers = &mut registers[first..first + run.len];
                registers.iter_mut().for_each(|register| *register = run.value.max(*register));
            }
        })
    }

    /// The estimated cardinality: the stored one, if it is valid.
    pub(super) fn count(&self) -> Result<i64, CmdError> {
        if self.bytes[STALE_AT] & STALE == 0
            && let Some(stored) = self.bytes[8..].first_chunk()
        {
            return Ok(i64::from_le_bytes(*stored));
        }
        self.estimate()
    }

    /// The cardinality, estimated from the registers.
    pub(super) fn estimate(&self) -> Result<i64, CmdError> {
        let mut histogram: Histogram = [0; 64];
        if self.is_dense() {
            histogram = dense::histogram(&self.bytes[HEADER..]);
        } else {
            sparse::for_each_run(&self.bytes, |_, run| histogram[usize::from(run.value)] += run.len as u32)?;
        }
        Ok(estimate::estimate(&histogram))
    }
}
