//! The definition of a setting: its type, its valid values, and whether it can change.
//!
//! Values arrive as text (file, flag, CONFIG SET) and are stored in the form that CONFIG GET shows. Where Redis
//! validates a setting, the error texts are its own, because clients and its test suite match on them.

use super::numbers::{bytes, integer, millis};
use super::shapes;

/// One setting. All are defined in `table.rs` and `accepted.rs`.
#[derive(Debug)]
pub struct Spec {
    /// The name, as in redis.conf where it exists.
    pub name: &'static str,
    /// An older name of the same setting; empty if there is none.
    pub alias: &'static str,
    /// The type and its valid values.
    pub kind: Kind,
    /// The default value.
    pub default: &'static str,
    /// A combination of [`FIXED`], [`REPLICATED`] and so on.
    pub flags: u32,
    /// The heading in `serve --help`; empty for settings without effect.
    pub topic: &'static str,
    /// The text in `serve --help`.
    pub help: &'static str,
}

/// CONFIG SET always fails, as for Redis' immutable settings.
pub const FIXED: u32 = 1;
/// Cannot change at run time, but CONFIG SET accepts the current value.
pub const PINNED: u32 = 1 << 1;
/// A group setting: changes go through the log. Its value in the file or in a flag applies when the group is
/// bootstrapped, and at a start after that value has changed.
pub const REPLICATED: u32 = 1 << 2;
/// Never appears in the slow log or in MONITOR.
pub const SENSITIVE: u32 = 1 << 3;
/// CONFIG GET shows it only for its full name.
pub const HIDDEN: u32 = 1 << 4;
/// CONFIG SET needs `enable-protected-configs`, which is never set here.
pub const PROTECTED: u32 = 1 << 5;
/// Describes this server: CONFIG SET accepts no other value, and `help` says why. In a file or a flag, another value is
/// ignored with a warning, so that an upgrade cannot keep a member from starting.
pub const FACT: u32 = 1 << 6;
/// Consists of several words, so a flag may be followed by several values.
pub const WORDS: u32 = 1 << 7;
/// Accepted and shown for compatibility with Redis, without any effect.
pub const INERT: u32 = 1 << 8;

/// CONFIG GET never shows it, because clients are not operators of the group.
pub const NEVER_SHOWN: u32 = 1 << 9;

/// Can be given several times, and each value is a line. In the file, each element of an array is one.
pub const REPEATED: u32 = 1 << 10;

/// Names a file or a directory.
pub const PATH: u32 = 1 << 11;
/// A number of seconds, as in Redis. The file and the flags may give it with a unit.
pub const SECONDS: u32 = 1 << 12;
/// A number of milliseconds. The file and the flags may give it with a unit.
pub const MILLISECONDS: u32 = 1 << 13;

/// The type of a setting.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `yes` or `no`.
    Bool,
    /// An integer in this range.
    Int(i64, i64),
    /// A size in bytes in this range, optionally with a unit (`1gb`).
    Memory(i64, i64),
    /// A size in bytes, or up to this percentage, stored as a negative number.
    MemoryOrPercent(i64),
    /// A duration in milliseconds in this range, optionally with a unit (`5s`).
    Millis(i64, i64),
    /// An octal number up to this one.
    Octal(i64),
    /// One of these words.
    Enum(&'static [&'static str]),
    /// Any text.
    Text,
    /// Text with a special syntax. The function takes the current and the new value, and returns the normalised value.
    Shaped(Shape),
}

/// See [`Kind::Shaped`].
pub type Shape = fn(&str, &str) -> Result<String, String>;

/// A valid value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The number, the truth value, or the index of the word; 0 for texts.
    pub number: i64,
    /// The value as CONFIG GET shows it.
    pub text: String,
}

impl Spec {
    /// True if any of these flags is set.
    pub fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }

    /// Validates a value. `present` is the current value, of which some settings change only a part.
    pub fn read(&self, present: &str, wished: &str) -> Result<Value, String> {
        let value = self.kind.read(present, wished)?;
        if self.is_untrue(&value) {
            return Err(format!("Quorate supports only the value '{}': {}", self.default, self.help));
        }
        Ok(value)
    }

    /// Whether the value differs from the only valid one of a [`FACT`].
    pub(super) fn is_untrue(&self, value: &Value) -> bool {
        self.has(FACT) && *value != self.default_value()
    }

    /// The default as a value.
    pub fn default_value(&self) -> Value {
        match self.kind.read(self.default, self.default) {
            Ok(value) => value,
            Err(problem) => unreachable!("the default of {} is not one of its values: {problem}", self.name),
        }
    }
}

impl Kind {
    pub(super) fn is_text(&self) -> bool {
        matches!(self, Kind::Text)
    }

    pub(super) fn read(&self, present: &str, wished: &str) -> Result<Value, String> {
        match *self {
            Kind::Bool => match wished.to_ascii_lowercase().as_str() {
                "yes" => Ok(Value { number: 1, text: "yes".into() }),
                "no" => Ok(Value { number: 0, text: "no".into() }),
                _ => Err("argument must be 'yes' or 'no'".into()),
            },
            Kind::Int(min, max) => {
                let number = integer(wished).ok_or("argument couldn't be parsed into an integer")?;
                within(number, min, max)
            }
            Kind::Memory(min, max) => within(bytes(wished).ok_or("argument must be a memory value")?, min, max),
            Kind::MemoryOrPercent(max_percent) => memory_or_percent(wished, max_percent),
            Kind::Millis(min, max) => {
                within(millis(wished, 1).ok_or("argument must be a time, in milliseconds or with a unit")?, min, max)
            }
            Kind::Octal(max) => {
                let number = i64::from_str_radix(wished, 8)
                    .map_err(|_| "argument couldn't be parsed as an octal number".to_owned())?;
                if !(0..=max).contains(&number) {
                    return Err(format!("argument must be between 0 and {max:o} inclusive"));
                }
                Ok(Value { number, text: format!("{number:o}") })
            }
            Kind::Enum(words) => match words.iter().position(|word| word.eq_ignore_ascii_case(wished)) {
                Some(index) => Ok(Value { number: index as i64, text: words[index].into() }),
                None => Err(shapes::one_of(words)),
            },
            Kind::Text => Ok(Value { number: 0, text: wished.into() }),
            Kind::Shaped(shape) => Ok(Value { number: 0, text: shape(present, wished)? }),
        }
    }
}

fn within(number: i64, min: i64, max: i64) -> Result<Value, String> {
    if (min..=max).contains(&number) {
        Ok(Value { number, text: number.to_string() })
    } else {
        Err(format!("argument must be between {min} and {max} inclusive"))
    }
}

fn memory_or_percent(wished: &str, max_percent: i64) -> Result<Value, String> {
    if let Some(number) = bytes(wished) {
        return within(number, 0, i64::MAX);
    }
    let percent = wished.strip_suffix('%').and_then(integer).filter(|percent| *percent >= 0);
    match percent {
        Some(percent) if percent <= max_percent => Ok(Value { number: -percent, text: format!("{percent}%") }),
        Some(_) => Err(format!("percentage argument must be less or equal to {max_percent}")),
        None => Err("argument must be a memory or percent value".into()),
    }
}

/// Whether a path is a URL, of any scheme.
pub fn is_url(path: &str) -> bool {
    path.split_once("://").is_some_and(|(scheme, _)| !scheme.is_empty() && !scheme.contains('/'))
}
