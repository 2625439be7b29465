//! The kinds of servers whose commands a link replays.
//!
//! Some commands on documents and filters have different effects in different servers, which still replicate them as
//! they are. From [`level::DIALECTS`](crate::level::DIALECTS) on, a link therefore runs each command as its source did.

use crate::base::resp::put_command;

/// How a source runs its commands. Links store these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dialect {
    /// Quorate's change log. Its commands mean what they did at feature level 6: where a later level differs, it
    /// records the result. A link that began at that level has no dialect, and keeps this meaning.
    #[default]
    Quorate = 1,
    /// Redis before 8.0, and Valkey: `JSON.DEL` keeps a document that it has emptied.
    Redis7 = 2,
    /// Redis 8.0 and 8.2.
    Redis8 = 3,
    /// Redis 8.4 to 8.8: arithmetic in arrays is exact up to `u64`.
    Redis8_4 = 4,
    /// Redis 8.10 and later: a regular expression can have escapes.
    Redis8_10 = 5,
}

impl Dialect {
    /// The dialect of a `redis_version`. Valkey reports 7.2.
    pub fn of_redis(version: &str) -> Self {
        let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
        let major = numbers.next().unwrap_or(0);
        let minor = numbers.next().unwrap_or(0);
        match (major, minor) {
            (..8, _) => Self::Redis7,
            (8, ..4) => Self::Redis8,
            (8, 4..10) => Self::Redis8_4,
            _ => Self::Redis8_10,
        }
    }

    pub(crate) fn of_number(number: u8) -> Option<Self> {
        let all = [Self::Quorate, Self::Redis7, Self::Redis8, Self::Redis8_4, Self::Redis8_10];
        all.into_iter().find(|dialect| *dialect as u8 == number)
    }

    /// The command that selects this dialect for the rest of a load. Earlier feature levels ignore every REPLCONF.
    pub fn announcement(self) -> Vec<u8> {
        let mut command = Vec::new();
        put_command(&mut command, &[b"REPLCONF", b"dialect", &[b'0' + self as u8]]);
        command
    }

    /// The inverse of [`Dialect::announcement`].
    pub(crate) fn announced_by(args: &[&[u8]]) -> Option<Self> {
        let [b"REPLCONF", b"dialect", [digit]] = args else { return None };
        Self::of_number(digit.wrapping_sub(b'0'))
    }
}
