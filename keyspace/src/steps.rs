//! The units with which shards move buckets and commit transactions together, and their replies.

use bytes::Bytes;

use crate::base::buckets::Buckets;
use crate::base::colocation::{put_rules, read_rules};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level::Level;
use crate::base::wire::{self, Reader};
use crate::compat::Lock;
use crate::record_transfer::Append;
use crate::state::shards::layout::Move;
use crate::state::shards::locks::{Decision, ShardLock, TransactionId};

/// The kind of these units.
pub(crate) const STEP: u8 = 21;

/// The most bytes of other shards' values that a transaction can read, and that it can write.
pub const GATHERED_BYTES: usize = 16 << 20;

/// The error of a transaction that exceeds it.
pub const TOO_MUCH_TO_GATHER: CmdError = CmdError::fixed(
    "CROSSSLOT The request needs more than 16 MB of values from other shards; nothing was done. Give its keys one hash tag",
);

/// One step of a shard. Repeating it has no further effect, except that a lock that has ended would be taken again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// The first unit of a further shard: the databases, the hash seed and the feature level of its tenant.
    Found(u16, [u64; 2], Level),
    /// Gives buckets away, once their locks have ended. Fails for the reasons of `View::why_unsplittable`.
    Release(Move),
    /// Takes the buckets that the source of a move has released.
    Adopt(Adoption<'a>),
    /// Replaces the colocation rules, and moves the keys to their new slots. With several shards, it is the part of a
    /// transaction.
    Colocate(Vec<String>),
    /// Keeps a piece of [`Departures`](crate::Departures) for such a transaction, under its source's group and its
    /// number.
    Stage(TransactionId, [u64; 2], &'a [u8]),
    /// Deletes the released buckets of this move.
    Drop(u64),
    /// Takes a lock, and returns the values of these keys in all databases.
    TakeLock(TransactionId, ShardLock<'a>, Vec<&'a [u8]>),
    /// [`Step::TakeLock`], unless the values are large. Then the shard only replies [`StepReply::TooLarge`]. Needs
    /// [`level::SIZED_LOCKS`](crate::level::SIZED_LOCKS).
    TakeLockIfSmall {
        /// The transaction.
        id: TransactionId,
        /// Its lock, which gathers whole values.
        lock: ShardLock<'a>,
        /// The keys whose values the shard returns.
        keys: Vec<&'a [u8]>,
        /// The maximum size of these values, as a quota counts it.
        max_bytes: u64,
    },
    /// [`Step::TakeLock`] as version 0.3.0 has it. Both have the same bytes, so no step is decoded as this one.
    Lock(TransactionId, Lock<'a>, Vec<&'a [u8]>),
    /// On the coordinator: commits a transaction if it still has its lock. Holds the values of the other shards.
    Decide(TransactionId, Decision, Vec<&'a [u8]>),
    /// On another shard: follows the decision.
    Commit(TransactionId, Decision),
    /// Ends a lock. On the coordinator this aborts the transaction, unless it is decided.
    Abort(TransactionId),
    /// Deletes decisions that all shards have followed.
    Forget(Vec<TransactionId>),
    /// Deletes the records of all idempotency keys, and returns their number. Needs
    /// [`level::CEILING`](crate::level::CEILING).
    ClearRecords,
    /// Returns the next records of the outbox, as [`Collected`](crate::record_transfer::Collected).
    Collect {
        /// The change log has those up to this revision, so the shard deletes them.
        relayed: u64,
        /// The size after which the reply may end.
        bytes: u64,
    },
    /// On the primary shard: continues the change log, and returns the revision at which it ends.
    Append(Append<'a>),
}

/// What the target of a move learns through its log. The keys reach it in a [`Parcel`](crate::Parcel).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adoption<'a> {
    /// The number of the move.
    pub number: u64,
    /// The group of the source.
    pub from: u64,
    /// The buckets.
    pub buckets: Buckets,
    /// The source's revision, time, and time of the last script. The target raises its own, so WATCH and TTLs stay
    /// valid.
    pub clocks: [u64; 3],
    /// The source's outline if the target has no bucket yet, or if the tenant is a site; otherwise empty.
    pub definitions: &'a [u8],
}

impl<'a> Step<'a> {
    /// Changes nothing, but forces a sync: members sync an entry with a step, and all before it, whatever their
    /// `appendfsync`.
    pub const SYNC: Self = Self::Forget(Vec::new());

    /// Encodes the unit.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![STEP];
        let mut begin = |kind: u8, id: Option<&TransactionId>| {
            out.push(kind);
            out.extend(id.into_iter().flat_map(|id| id.to_le_bytes()));
        };
        match self {
            Self::Found(databases, seed, level) => {
                begin(0, None);
                [u64::from(*databases), seed[0], seed[1]].into_iter().for_each(|field| wire::put_u64(&mut out, field));
                out.push(*level);
            }
            Self::Release(outgoing) => {
                begin(1, None);
                outgoing.put(&mut out);
            }
            Self::Adopt(Adoption { number, from, buckets, clocks, definitions }) => {
                begin(2, Some(buckets));
                [number, from].into_iter().chain(clocks).for_each(|field| wire::put_u64(&mut out, *field));
                wire::put_bytes(&mut out, definitions);
            }
            Self::Colocate(rules) => {
                begin(9, None);
                put_rules(rules, &mut out);
            }
            Self::Stage(id, name, piece) => {
                begin(13, Some(id));
                name.iter().for_each(|field| wire::put_u64(&mut out, *field));
                wire::put_bytes(&mut out, piece);
            }
            Self::Drop(number) => {
                begin(3, None);
                wire::put_u64(&mut out, *number);
            }
            Self::TakeLock(id, lock, keys) => {
                begin(4, Some(id));
                lock.put(&mut out);
                keys.iter().for_each(|key| wire::put_bytes(&mut out, key));
            }
            Self::TakeLockIfSmall { id, lock, keys, max_bytes } => {
                begin(14, Some(id));
                wire::put_u64(&mut out, *max_bytes);
                lock.put(&mut out);
                keys.iter().for_each(|key| wire::put_bytes(&mut out, key));
            }
            Self::Lock(id, lock, keys) => return Self::TakeLock(*id, lock.clone().into(), keys.clone()).encode(),
            Self::Decide(id, decision, values) => {
                begin(5, Some(id));
                decision.put(&mut out);
                values.iter().for_each(|values| wire::put_bytes(&mut out, values));
            }
            Self::Commit(id, decision) => {
                begin(6, Some(id));
                decision.put(&mut out);
            }
            Self::ClearRecords => begin(10, None),
            Self::Collect { relayed, bytes } => {
                begin(11, None);
                [relayed, bytes].into_iter().for_each(|field| wire::put_u64(&mut out, *field));
            }
            Self::Append(append) => {
                begin(12, None);
                append.put(&mut out);
            }
            Self::Abort(id) => begin(7, Some(id)),
            Self::Forget(ids) => {
                begin(8, None);
                out.extend(ids.iter().flat_map(|id| id.to_le_bytes()));
            }
        }
        out.into()
    }

    /// Decodes a step only if it is an adoption.
    pub(crate) fn read_adoption(reader: Reader<'a>) -> Option<Adoption<'a>> {
        reader.clone().u8().ok().filter(|kind| *kind == 2)?;
        if let Ok(Self::Adopt(adoption)) = Self::read(reader) { Some(adoption) } else { None }
    }

    pub(crate) fn read(mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        let from = &mut reader;
        let step = match from.u8()? {
            0 => Self::Found(from.u16()?, [from.u64()?, from.u64()?], from.u8()?),
            1 => Self::Release(Move::read(from)?),
            2 => Self::Adopt(Adoption {
                buckets: from.u128_le()?,
                number: from.u64()?,
                from: from.u64()?,
                clocks: [from.u64()?, from.u64()?, from.u64()?],
                definitions: from.bytes()?,
            }),
            3 => Self::Drop(from.u64()?),
            4 => Self::TakeLock(from.u128_le()?, ShardLock::read(from)?, from.rest(Reader::bytes)?),
            5 => Self::Decide(from.u128_le()?, Decision::read(from)?, from.rest(Reader::bytes)?),
            6 => Self::Commit(from.u128_le()?, Decision::read(from)?),
            7 => Self::Abort(from.u128_le()?),
            8 => Self::Forget(from.rest(Reader::u128_le)?),
            9 => Self::Colocate(read_rules(from)?),
            10 => Self::ClearRecords,
            11 => Self::Collect { relayed: from.u64()?, bytes: from.u64()? },
            12 => Self::Append(Append::read(from)?),
            13 => Self::Stage(from.u128_le()?, [from.u64()?, from.u64()?], from.bytes()?),
            14 => Self::TakeLockIfSmall {
                id: from.u128_le()?,
                max_bytes: from.u64()?,
                lock: ShardLock::read(from)?,
                keys: from.rest(Reader::bytes)?,
            },
            _ => return Err(from.corrupt("unknown step of a shard")),
        };
        reader.end().map(|()| step)
    }
}

/// Encodes the part of a [`ShardLock`] with a batch: units of commands, each with its client if the log must name it.
pub fn encode_batch<'u>(units: impl Iterator<Item = (Option<u64>, &'u [u8])>) -> Bytes {
    let mut out = Vec::new();
    for (client, unit) in units {
        wire::put_u64(&mut out, client.unwrap_or(0));
        wire::put_bytes(&mut out, unit);
    }
    out.into()
}

/// Splits the reply to a batch into those to its units. Returns none if it is malformed.
pub fn batch_replies(reply: &Bytes) -> Vec<Bytes> {
    Reader::new("reply of a shard", reply).rest(|reader| Ok(reply.slice_ref(reader.bytes()?))).unwrap_or_default()
}

/// The reply to a step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepReply {
    /// The lock is granted.
    Granted {
        /// The shard's revision and time.
        clocks: [u64; 2],
        /// The buckets that it owns.
        buckets: Buckets,
        /// The values that were asked for; `None` if they exceed [`GATHERED_BYTES`].
        values: Option<Bytes>,
    },
    /// The transaction is committed. Holds the coordinator's decision, and the reply to the part if this step has run
    /// it.
    Committed(Decision, Bytes),
    /// The shard has neither a lock nor a decision of the transaction.
    Unknown,
    /// The lock was not taken, and this is the transaction's reply: a watched key has changed, or a link refuses the
    /// step.
    Refused(Bytes),
    /// [`Step::TakeLockIfSmall`] has taken no lock, because the values have this size.
    TooLarge(u64),
}

// No reply of a command begins with these.
const GRANTED: u8 = b'G';
const COMMITTED: u8 = b'C';
const UNKNOWN: u8 = b'U';
const TOO_LARGE: u8 = b'L';
/// Comes before a grant, with a time.
const VALID_UNTIL: u8 = b'V';

impl StepReply {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let rest: &[u8] = match self {
            Self::Granted { clocks, buckets, values } => {
                out.extend([GRANTED, values.is_some().into()].into_iter().chain(buckets.to_le_bytes()));
                clocks.iter().for_each(|clock| wire::put_u64(&mut out, *clock));
                values.as_deref().unwrap_or_default()
            }
            Self::Committed(decision, reply) => {
                out.push(COMMITTED);
                decision.put(&mut out);
                reply
            }
            Self::Unknown => &[UNKNOWN],
            Self::Refused(reply) => reply,
            Self::TooLarge(bytes) => {
                out.push(TOO_LARGE);
                wire::put_u64(&mut out, *bytes);
                &[]
            }
        };
        out.extend_from_slice(rest);
        out
    }

    /// The bytes before a grant that holds only for a decision before this time.
    pub(crate) fn encode_validity(until_ms: u64) -> Vec<u8> {
        [&[VALID_UNTIL][..], &until_ms.to_le_bytes()].concat()
    }

    /// Decodes the reply to a lock, and the time before which a grant holds. That is `u64::MAX` without a limit.
    #[doc(hidden)]
    pub fn decode_with_validity(bytes: Bytes) -> (Self, u64) {
        match bytes.strip_prefix(&[VALID_UNTIL]).and_then(<[u8]>::split_first_chunk) {
            Some((until_ms, rest)) => (Self::decode_plain(bytes.slice_ref(rest)), u64::from_le_bytes(*until_ms)),
            None => (Self::decode_plain(bytes), u64::MAX),
        }
    }

    /// Decodes a reply.
    pub fn decode(bytes: Bytes) -> Self {
        Self::decode_with_validity(bytes).0
    }

    fn decode_plain(bytes: Bytes) -> Self {
        let mut reader = Reader::new("reply of a shard", &bytes);
        let mut decode = || {
            let rest = |reader: &Reader<'_>| bytes.slice(bytes.len() - reader.left()..);
            Ok::<_, Corrupt>(match reader.u8()? {
                GRANTED => {
                    let (fits, buckets, clocks) =
                        (reader.u8()? != 0, reader.u128_le()?, [reader.u64()?, reader.u64()?]);
                    Self::Granted { clocks, buckets, values: fits.then(|| rest(&reader)) }
                }
                COMMITTED => Self::Committed(Decision::read(&mut reader)?, rest(&reader)),
                UNKNOWN => Self::Unknown,
                TOO_LARGE => Self::TooLarge(reader.u64()?),
                _ => Self::Refused(bytes.clone()),
            })
        };
        decode().unwrap_or_else(|_| Self::Refused(bytes.clone()))
    }
}
