//! The options of SET, GETEX and MSETEX: conditions, and the formats of a TTL.

use xxhash_rust::xxh3::Xxh3;

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::base::number;
use crate::cx::{Ttl, WriteCx};
use crate::types::string::Str;

/// The format of a TTL argument.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    /// `EX`: seconds from now.
    Seconds,
    /// `PX`: milliseconds from now.
    Millis,
    /// `EXAT`: seconds since 1970.
    SecondsAt,
    /// `PXAT`: milliseconds since 1970.
    MillisAt,
}

impl Unit {
    /// Whether it is an absolute time, which may have passed.
    pub(super) fn is_moment(self) -> bool {
        matches!(self, Unit::SecondsAt | Unit::MillisAt)
    }
}

/// Converts a TTL argument to milliseconds since 1970; `name` is the command, for the error.
pub(super) fn moment(arg: &[u8], unit: Unit, now_ms: u64, name: &str) -> Result<u64, CmdError> {
    let n = number::parse_int(arg).ok_or(CmdError::NOT_INTEGER)?;
    let invalid = || CmdError::invalid_expire(name);
    if n <= 0 {
        return Err(invalid());
    }
    let millis = match unit {
        Unit::Seconds | Unit::SecondsAt => n.checked_mul(1000).ok_or_else(invalid)?,
        Unit::Millis | Unit::MillisAt => n,
    };
    let base = if unit.is_moment() { 0 } else { now_ms.cast_signed() };
    let at = base.checked_add(millis).ok_or_else(invalid)?;
    Ok(at.cast_unsigned())
}

/// The condition for setting a value.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum When {
    #[default]
    Always,
    /// `NX`
    Absent,
    /// `XX`
    Present,
}

/// A condition on the current string: `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
#[derive(Clone, Copy)]
pub(super) struct Comparison<'a> {
    pub(super) operand: &'a [u8],
    /// Whether the operand is a digest.
    pub(super) is_digest: bool,
    pub(super) wants_equal: bool,
}

impl<'a> Comparison<'a> {
    /// Parses the keyword and its operand.
    pub(super) fn new(word: &[u8], operand: &'a [u8]) -> Option<Self> {
        let kinds = [("ifeq", false, true), ("ifne", false, false), ("ifdeq", true, true), ("ifdne", true, false)];
        let kind = kinds.into_iter().find(|(name, ..)| is(word, name));
        kind.map(|(_, is_digest, wants_equal)| Self { operand, is_digest, wants_equal })
    }

    /// Whether the condition holds. A missing key differs from every string.
    pub(super) fn holds(&self, current: Option<Str<'_>>, meter: &mut Meter) -> Result<bool, CmdError> {
        let Some(current) = current else { return Ok(!self.wants_equal) };
        let equal = if self.is_digest {
            if self.operand.len() != DIGEST_LEN {
                return Err(CmdError::fixed("ERR must be exactly 16 hexadecimal characters"));
            }
            meter.charge(cost::bytes(current.len()))?;
            digest(current).as_bytes().eq_ignore_ascii_case(self.operand)
        } else {
            current.equals(self.operand)
        };
        Ok(equal == self.wants_equal)
    }

    fn is_like(&self, other: &Self) -> bool {
        (self.is_digest, self.wants_equal) == (other.is_digest, other.wants_equal)
    }
}

/// Length of a digest in hexadecimal digits.
const DIGEST_LEN: usize = 16;

/// The XXH3 digest of a string, in hexadecimal.
pub(super) fn digest(string: Str<'_>) -> String {
    let mut hasher = Xxh3::new();
    string.pieces(0, string.len()).for_each(|piece| hasher.update(piece));
    format!("{:0DIGEST_LEN$x}", hasher.digest())
}

/// The commands that have these options.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Of {
    Set,
    Getex,
    Msetex,
}

/// The options of SET, GETEX and MSETEX.
#[derive(Default)]
pub(super) struct Options<'a> {
    when: When,
    pub(super) comparison: Option<Comparison<'a>>,
    pub(super) get: bool,
    keep_ttl: bool,
    pub(super) persist: bool,
    expiry: Option<(Unit, &'a [u8])>,
}

impl<'a> Options<'a> {
    /// Parses the remaining arguments as options of this command.
    pub(super) fn parse(args: &mut Args<'a>, of: Of) -> Result<Self, CmdError> {
        let mut options = Self::default();
        while let Some(word) = args.optional() {
            if !options.take(word, args, of)? {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(options)
    }

    fn take(&mut self, word: &[u8], args: &mut Args<'a>, of: Of) -> Result<bool, CmdError> {
        let sets = of != Of::Getex;
        let free = self.expiry.is_none();
        if sets && is(word, "nx") && self.when != When::Present {
            self.when = When::Absent;
        } else if sets && is(word, "xx") && self.when != When::Absent {
            self.when = When::Present;
        } else if of == Of::Set && is(word, "get") {
            self.get = true;
        } else if let Some(new) = Comparison::new(word, args.peek().unwrap_or_default()).filter(|_| of == Of::Set) {
            args.next()?;
            // NX and XX may follow a comparison, but not precede it.
            if self.when != When::Always || self.comparison.is_some_and(|known| !known.is_like(&new)) {
                return Ok(false);
            }
            self.comparison = Some(new);
        } else if sets && is(word, "keepttl") && free {
            self.keep_ttl = true;
        } else if of == Of::Getex && is(word, "persist") && free {
            self.persist = true;
        } else if let Some(unit) = unit_of(word) {
            let same = self.expiry.is_none_or(|(known, _)| known == unit);
            if !same || self.keep_ttl || self.persist {
                return Ok(false);
            }
            self.expiry = Some((unit, args.next()?));
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// The time at which the key shall expire; `name` is the command, for the error.
    pub(super) fn end(&self, now_ms: u64, name: &str) -> Result<Option<u64>, CmdError> {
        self.expiry.map(|(unit, arg)| moment(arg, unit, now_ms, name)).transpose()
    }

    /// The TTL of a string that is set; `name` is the command, for the error.
    pub(super) fn ttl(&self, now_ms: u64, name: &str) -> Result<Ttl, CmdError> {
        let otherwise = if self.keep_ttl { Ttl::Keep } else { Ttl::Clear };
        Ok(self.end(now_ms, name)?.map_or(otherwise, Ttl::At))
    }

    /// Whether the conditions allow to set a key.
    pub(super) fn allow(&self, cx: &WriteCx<'_>, key: &[u8], meter: &mut Meter) -> Result<bool, CmdError> {
        let fits = match self.when {
            When::Always => true,
            When::Absent => !cx.exists(key),
            When::Present => cx.exists(key),
        };
        match &self.comparison {
            Some(comparison) if fits => comparison.holds(cx.string(key)?, meter),
            _ => Ok(fits),
        }
    }
}

pub(super) fn unit_of(word: &[u8]) -> Option<Unit> {
    let units = [("ex", Unit::Seconds), ("px", Unit::Millis), ("exat", Unit::SecondsAt), ("pxat", Unit::MillisAt)];
    units.into_iter().find(|(name, _)| is(word, name)).map(|(_, unit)| unit)
}
