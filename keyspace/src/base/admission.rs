//! The admission of a unit: for which user, and under which version of the users, a member has accepted its commands.
//!
//! Sessions check permissions against their member's copy of the users. The keyspace rejects a unit whose user has
//! changed since; the session then waits for the new users and checks again. Every replica checks the calls of a script
//! against the same rules. Local reads and server commands rely on the copy alone, so the member regularly confirms it
//! with the leader.

use bytes::BufMut;

use crate::base::error::Corrupt;
use crate::base::reply::Proto;
use crate::base::wire::{self, Reader};

/// The whole reply to a unit that has not run, because its user has changed since its admission. The session checks the
/// commands again. No reply of a command equals it, because those end with a newline.
pub const USERS_CHANGED: &[u8] = b"-USERS";

/// Added to the protocol version of a unit if an admission follows.
const FOLLOWS: u8 = 0x80;
const HAS_USER: u8 = 1;
const NO_TOUCH: u8 = 1 << 1;
const HAS_KEY: u8 = 1 << 2;
const NO_MEMORY: u8 = 1 << 3;
const LISTS_KEYS: u8 = 1 << 4;

/// See the module's documentation. Any other than [`Admission::DEFAULT`] needs [`level::USERS`](crate::level::USERS).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admission<'a> {
    /// The user's name. `None`: the member runs the commands for itself.
    pub user: Option<&'a [u8]>,
    /// The version of the users that the member had when it checked the commands.
    pub version: u64,
    /// CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// CLIENT IDEMPOTENCY-KEY.
    pub idempotency_key: Option<&'a [u8]>,
    /// The member has reached `maxmemory`. With an idempotency key, only a repetition gets a reply. Without one, the
    /// first write of a script must not need memory.
    pub has_no_memory: bool,
    /// The keys that the commands have read follow their replies ([`read_keys`](crate::base::read_keys)). Only for
    /// reads outside the log. Needs [`level::LISTED_READS`](crate::level::LISTED_READS).
    pub lists_keys: bool,
}

impl<'a> Admission<'a> {
    /// The user `default`, never changed. It takes no bytes.
    pub const DEFAULT: Self = Self { user: Some(b"default"), ..Self::MEMBER };
    /// Commands that no change of the users affects.
    pub const MEMBER: Self = Self {
        user: None,
        version: 0,
        no_touch: false,
        idempotency_key: None,
        has_no_memory: false,
        lists_keys: false,
    };

    /// Writes the protocol version of a unit, and its admission.
    pub(crate) fn put(&self, proto: Proto, out: &mut impl BufMut) {
        let proto = if proto == Proto::Resp3 { 3 } else { 2 };
        if *self == Self::DEFAULT {
            return out.put_u8(proto);
        }
        let flags = [
            (self.user.is_some(), HAS_USER),
            (self.no_touch, NO_TOUCH),
            (self.idempotency_key.is_some(), HAS_KEY),
            (self.has_no_memory, NO_MEMORY),
            (self.lists_keys, LISTS_KEYS),
        ];
        out.put_u8(proto | FOLLOWS);
        out.put_u8(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
        wire::put_u64(out, self.version);
        self.user.iter().chain(&self.idempotency_key).for_each(|bytes| wire::put_bytes(out, bytes));
    }

    #[inline]
    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<(Proto, Self), Corrupt> {
        let first = reader.u8()?;
        let proto = match first & !FOLLOWS {
            2 => Proto::Resp2,
            3 => Proto::Resp3,
            _ => return Err(reader.corrupt("unknown dialect")),
        };
        Ok((proto, if first & FOLLOWS == 0 { Self::DEFAULT } else { Self::read_fields(reader)? }))
    }

    fn read_fields(reader: &mut Reader<'a>) -> Result<Self, Corrupt> {
        let (flags, version) = (reader.u8()?, reader.u64()?);
        if flags >= LISTS_KEYS << 1 {
            return Err(reader.corrupt("unknown flags"));
        }
        let has = |flag: u8| flags & flag != 0;
        let user = has(HAS_USER).then(|| reader.bytes()).transpose()?;
        let idempotency_key = has(HAS_KEY).then(|| reader.bytes()).transpose()?;
        Ok(Self {
            user,
            version,
            no_touch: has(NO_TOUCH),
            idempotency_key,
            has_no_memory: has(NO_MEMORY),
            lists_keys: has(LISTS_KEYS),
        })
    }
}
