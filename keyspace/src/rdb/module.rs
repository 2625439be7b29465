//! The values of Redis' modules: an id, fields that each name their kind, and an end.

use std::borrow::Cow;

use super::input::Input;
use super::{Dump, Payload};

/// Kinds of fields.
const END: u8 = 0;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;
/// The low bits of an id, after the name.
const VERSION_BITS: u32 = 10;

/// The name of a module's type, and a version of its encoding.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Module(u64);

impl Module {
    pub(crate) const RDB_TYPE: u8 = 7;

    /// Of nine letters and dashes, with six bits for each.
    pub(crate) const fn named(name: &str, version: usize) -> Self {
        let (mut rest, mut bits) = (name.as_bytes(), 0);
        while let [first, others @ ..] = rest {
            let code = match first {
                b'A'..=b'Z' => *first - b'A',
                b'a'..=b'z' => *first - b'a' + 26,
                _ => 62,
            };
            (rest, bits) = (others, bits << 6 | code as u64);
        }
        Self(bits << VERSION_BITS | version as u64)
    }

    pub(crate) fn of_id(id: u64) -> Self {
        Self(id)
    }
}

/// The size of a value's strings once they are decompressed.
pub(super) fn string_bytes(mut input: Input<'_>) -> usize {
    input.length();
    let next = || match input.byte()? {
        UNSIGNED => input.length().map(|_| 0),
        DOUBLE => input.take(8).map(|_| 0),
        STRING => input.skip_string(),
        _ => None,
    };
    std::iter::from_fn(next).fold(0, usize::saturating_add)
}

impl<'a> Payload<'a> {
    /// The type of the value that follows, if it is that of a module. Reads nothing.
    pub(crate) fn module(&self, rdb_type: u8) -> Option<Module> {
        Input(self.input.0).length().filter(|_| rdb_type == Module::RDB_TYPE).map(|id| Module::of_id(id as u64))
    }

    /// Reads such a value. `fields` gets its version.
    pub(crate) fn module_value<T>(&mut self, fields: impl FnOnce(&mut Self, usize) -> Option<T>) -> Option<T> {
        let version = self.length()? % (1 << VERSION_BITS);
        fields(self, version).filter(|_| self.byte() == Some(END))
    }

    pub(crate) fn unsigned_field(&mut self) -> Option<u64> {
        self.byte().filter(|kind| *kind == UNSIGNED).and_then(|_| self.length()).map(|number| number as u64)
    }

    pub(crate) fn double_field(&mut self) -> Option<f64> {
        self.byte().filter(|kind| *kind == DOUBLE).and_then(|_| self.raw(8)?.try_into().ok()).map(f64::from_le_bytes)
    }

    pub(crate) fn string_field(&mut self) -> Option<Cow<'a, [u8]>> {
        self.byte().filter(|kind| *kind == STRING).and_then(|_| self.string())
    }
}

impl Dump<'_> {
    pub(crate) fn module_value(&mut self, module: Module, fields: impl FnOnce(&mut Self)) {
        self.length(module.0 as usize);
        fields(self);
        self.byte(END);
    }

    pub(crate) fn unsigned_field(&mut self, number: u64) {
        self.byte(UNSIGNED);
        self.length(number as usize);
    }

    pub(crate) fn double_field(&mut self, number: f64) {
        self.byte(DOUBLE);
        self.raw(&number.to_le_bytes());
    }

    /// `range` returns the bytes between two offsets.
    pub(crate) fn string_field<'b>(&mut self, length: usize, range: &dyn Fn(usize, usize) -> Cow<'b, [u8]>) {
        const LONG: usize = 16 << 10;
        self.byte(STRING);
        if length > LONG { self.long_string(length, range) } else { self.string(&range(0, length)) }
    }
}
