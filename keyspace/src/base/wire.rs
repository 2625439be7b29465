//! Encoding for log entries and snapshots: variable-length integers and length-prefixed strings, with bounds checks.

use bytes::BufMut;

use crate::base::error::Corrupt;
use crate::base::level::Level;

/// A variable-length integer: 7 bits per byte, the lowest first.
#[inline]
pub(crate) fn put_u64(out: &mut impl BufMut, mut n: u64) {
    while n >= 0x80 {
        out.put_u8(n as u8 | 0x80);
        n >>= 7;
    }
    out.put_u8(n as u8);
}

pub(crate) fn put_len(out: &mut impl BufMut, n: usize) {
    put_u64(out, n as u64);
}

pub(crate) fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.put_slice(bytes);
}

/// The integer that [`put_u64`] wrote at this position, and the position after it. For buffers in memory, which are
/// sound.
#[inline]
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> (u64, usize) {
    if bytes[at] < 0x80 {
        return (bytes[at].into(), at + 1);
    }
    let (mut number, mut shift, mut at) = (0, 0, at);
    loop {
        let byte = bytes[at];
        at += 1;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return (number, at);
        }
        shift += 7;
    }
}

/// Like [`u64_at`], for a string that [`put_bytes`] wrote.
pub(crate) fn bytes_at(bytes: &[u8], at: usize) -> (&[u8], usize) {
    let (len, start) = u64_at(bytes, at);
    let end = start + len as usize;
    (&bytes[start..end], end)
}

/// A signed integer of one to eight bytes, little endian.
pub(crate) fn int_le(bytes: &[u8]) -> i64 {
    let mut whole = [0; 8];
    whole[8 - bytes.len()..].copy_from_slice(bytes);
    i64::from_le_bytes(whole) >> (64 - 8 * bytes.len())
}

/// Decodes the output of the functions above.
#[derive(Clone)]
pub(crate) struct Reader<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(what: &'static str, rest: &'a [u8]) -> Self {
        Self { what, rest }
    }

    pub(crate) fn corrupt(&self, why: &'static str) -> Corrupt {
        Corrupt::Bytes { what: self.what, why }
    }

    /// Checks the format version.
    pub(crate) fn version(&mut self, known: u8) -> Result<(), Corrupt> {
        let found = self.u8()?;
        if found == known { Ok(()) } else { Err(Corrupt::Version { what: self.what, found, known }) }
    }

    /// Checks a format version that depends on the feature level: `first` at level 0, plus one for each level.
    pub(crate) fn level(&mut self, first: u8, known: Level) -> Result<Level, Corrupt> {
        let (what, found) = (self.what, self.u8()?);
        match found.checked_sub(first) {
            None => Err(Corrupt::Version { what, found, known: first }),
            Some(needed) if needed > known => Err(Corrupt::Level { what, needed, known }),
            Some(level) => Ok(level),
        }
    }

    #[inline]
    pub(crate) fn take(&mut self, n: usize) -> Result<&'a [u8], Corrupt> {
        let (taken, rest) = self.rest.split_at_checked(n).ok_or(self.corrupt("ends too early"))?;
        self.rest = rest;
        Ok(taken)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Corrupt> {
        let (first, rest) = self.rest.split_first().ok_or(self.corrupt("ends too early"))?;
        self.rest = rest;
        Ok(*first)
    }

    pub(crate) fn u32_le(&mut self) -> Result<u32, Corrupt> {
        let bytes = self.take(4)?;
        Ok(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    pub(crate) fn u64_le(&mut self) -> Result<u64, Corrupt> {
        let mut whole = [0; 8];
        whole.copy_from_slice(self.take(8)?);
        Ok(u64::from_le_bytes(whole))
    }

    pub(crate) fn u128_le(&mut self) -> Result<u128, Corrupt> {
        let (low, high) = (self.u64_le()?, self.u64_le()?);
        Ok(u128::from(high) << 64 | u128::from(low))
    }

    #[inline]
    pub(crate) fn u64(&mut self) -> Result<u64, Corrupt> {
        let [byte @ ..0x80, rest @ ..] = self.rest else { return self.long_u64() };
        self.rest = rest;
        Ok(u64::from(*byte))
    }

    #[inline(never)]
    fn long_u64(&mut self) -> Result<u64, Corrupt> {
        let mut n: u64 = 0;
        for (at, byte) in self.rest.iter().take(10).enumerate() {
            if at == 9 && *byte > 1 {
                return Err(self.corrupt("integer past 64 bits"));
            }
            n |= u64::from(byte & 0x7f) << (7 * at);
            if *byte < 0x80 {
                // Accept only the shortest form, which is the one written: equal contents must have equal bytes.
                if *byte == 0 && at > 0 {
                    return Err(self.corrupt("integer not in its shortest form"));
                }
                self.rest = &self.rest[at + 1..];
                return Ok(n);
            }
        }
        Err(self.corrupt("ends too early"))
    }

    #[inline]
    pub(crate) fn u16(&mut self) -> Result<u16, Corrupt> {
        let n = self.u64()?;
        u16::try_from(n).map_err(|_| self.corrupt("number past 16 bits"))
    }

    /// A number of elements of at least `least` bytes each. It is limited by the remaining bytes, so it can safely size
    /// an allocation.
    #[inline]
    pub(crate) fn count(&mut self, least: usize) -> Result<usize, Corrupt> {
        let n = self.u64()?;
        let room = self.rest.len() / least.max(1);
        usize::try_from(n).ok().filter(|n| *n <= room).ok_or(self.corrupt("count larger than the bytes"))
    }

    #[inline]
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Corrupt> {
        let len = self.u64()?;
        self.take(usize::try_from(len).unwrap_or(usize::MAX))
    }

    /// Appends a counted list of strings.
    #[inline(always)]
    pub(crate) fn strings(&mut self, strings: &mut Vec<&'a [u8]>) -> Result<(), Corrupt> {
        // A local position stays in registers.
        let (count, mut rest) = (self.count(1)?, self.rest);
        for _ in 0..count {
            if let [len @ ..0x80, after @ ..] = rest
                && let Some((string, after)) = after.split_at_checked(usize::from(*len))
            {
                strings.push(string);
                rest = after;
            } else {
                self.rest = rest;
                strings.push(self.bytes()?);
                rest = self.rest;
            }
        }
        self.rest = rest;
        Ok(())
    }

    /// Reads elements up to the end.
    pub(crate) fn rest<T>(&mut self, mut read: impl FnMut(&mut Self) -> Result<T, Corrupt>) -> Result<Vec<T>, Corrupt> {
        std::iter::from_fn(|| (!self.rest.is_empty()).then(|| read(self))).collect()
    }

    /// The bytes that were not read yet.
    pub(crate) fn unread(&self) -> &'a [u8] {
        self.rest
    }

    /// The number of bytes that were not read yet.
    pub(crate) fn left(&self) -> usize {
        self.rest.len()
    }

    pub(crate) fn end(&self) -> Result<(), Corrupt> {
        if self.rest.is_empty() { Ok(()) } else { Err(self.corrupt("bytes left over")) }
    }
}
