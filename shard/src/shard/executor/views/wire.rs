//! The requests for views and fences, and their encoding. `docs/internals/formats.md` describes it.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_common::wire::{Malformed, get_all, get_bytes, put_bytes};
use quorate_keyspace::Buckets;
use quorate_raft::GroupTime;
use quorate_search::Request;

use super::ViewUse;
use crate::shard::executor::query_limits::own_timeout;

/// What a member wants to read from a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewDemand {
    /// `Lease` or `Quorum`.
    pub(super) mode: ReadMode,
    /// The longest timeout of the reads and queries.
    pub(crate) timeout: Duration,
    /// Whether commands read keys. Otherwise only the changes of indexed keys make the view outdated.
    pub(super) reads_keys: bool,
    pub(super) indexes: Vec<IndexDemand>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IndexDemand {
    /// A name or an alias.
    pub(super) name: Bytes,
    /// Whether the view waits for the end of a rescan.
    pub(super) must_be_complete: bool,
}

impl ViewDemand {
    /// A demand without reads or queries. `timeout` is their default.
    pub fn new(mode: ReadMode, timeout: Duration) -> Self {
        Self { mode: mode.linearizable(), timeout, reads_keys: false, indexes: Vec::new() }
    }

    /// Adds commands that read keys or list them.
    #[must_use]
    pub fn with_keys(self) -> Self {
        Self { reads_keys: true, ..self }
    }

    /// Adds a query.
    #[must_use]
    pub fn with_query(mut self, request: &Request) -> Self {
        self.timeout = self.timeout.max(own_timeout(request).unwrap_or_default());

        let must_be_complete = request.needs_complete_index();
        match self.indexes.iter_mut().find(|index| index.name == request.index()) {
            Some(index) => index.must_be_complete |= must_be_complete,
            None => self.indexes.push(IndexDemand { name: Bytes::copy_from_slice(request.index()), must_be_complete }),
        }
        self
    }
}

/// What the client's member knows of a shard's view.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ViewStamp {
    pub(crate) buckets: Buckets,
    pub(crate) revision: u64,
    /// The shard's time when the view was taken.
    pub(crate) now: GroupTime,
    /// The view's indexes hold until before this time, at which a document or a field expires.
    pub(crate) due_ms: u64,
    /// Whether a transaction across shards had a lock.
    pub(crate) has_locks: bool,
}

impl ViewStamp {
    pub(super) fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u128(self.buckets);
        out.put_u64(self.revision);
        put_group_time(&mut out, self.now);
        out.put_u64(self.due_ms);
        out.put_u8(self.has_locks.into());
        out.freeze()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        Some(Self {
            buckets: bytes.try_get_u128().ok()?,
            revision: bytes.try_get_u64().ok()?,
            now: get_group_time(&mut bytes).ok()?,
            due_ms: bytes.try_get_u64().ok()?,
            has_locks: bytes.try_get_u8().ok()? != 0,
        })
    }
}

/// A request about a view or a fence. The client's member chooses a random `id` for each of them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`keeper.rs` describes the fields where it uses them")]
pub enum ViewRequest {
    /// Keeps a view. The response is its stamp.
    Take { id: u64, time_left: Duration, demand: ViewDemand },
    /// Succeeds if the view is still current.
    Check { id: u64 },
    /// Runs a unit of reads on the view.
    Read { id: u64, now: GroupTime, may_need_memory: bool, unit: Bytes },
    /// Runs a query on the view. The response is an encoded [`Answer`](quorate_search::Answer).
    Search { id: u64, view_use: ViewUse, time_left: Duration, user: Option<Bytes>, args: Vec<Bytes> },
    /// Drops the view.
    Release { id: u64 },
    /// The response is the number of members that have used the fence lately.
    RaiseFence { id: u64, lifetime: Duration },
    /// Ends the sender's use of the fence.
    LowerFence { id: u64 },
}

const TAKE: u8 = 0;
const CHECK: u8 = 1;
const READ: u8 = 2;
const SEARCH: u8 = 3;
const RELEASE: u8 = 4;
const RAISE_FENCE: u8 = 5;
const LOWER_FENCE: u8 = 6;

impl ViewRequest {
    pub(in crate::shard::executor) fn put(&self, out: &mut BytesMut) {
        let mut begin = |kind: u8, id: &u64| {
            out.put_u8(kind);
            out.put_u64(*id);
        };
        match self {
            Self::Take { id, time_left, demand } => {
                begin(TAKE, id);
                put_time(out, *time_left);
                put_time(out, demand.timeout);
                out.put_slice(&[(demand.mode == ReadMode::Quorum).into(), demand.reads_keys.into()]);
                for index in &demand.indexes {
                    put_bytes(out, &index.name);
                    out.put_u8(index.must_be_complete.into());
                }
            }
            Self::Check { id } => begin(CHECK, id),
            Self::Read { id, now, may_need_memory, unit } => {
                begin(READ, id);
                put_group_time(out, *now);
                out.put_u8((*may_need_memory).into());
                out.put_slice(unit);
            }
            Self::Search { id, view_use, time_left, user, args } => {
                begin(SEARCH, id);
                put_time(out, *time_left);
                out.put_slice(&[(*view_use == ViewUse::Last).into(), user.is_some().into()]);
                for arg in user.iter().chain(args) {
                    put_bytes(out, arg);
                }
            }
            Self::Release { id } => begin(RELEASE, id),
            Self::RaiseFence { id, lifetime } => {
                begin(RAISE_FENCE, id);
                put_time(out, *lifetime);
            }
            Self::LowerFence { id } => begin(LOWER_FENCE, id),
        }
    }

    pub(in crate::shard::executor) fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        let kind = bytes.try_get_u8().map_err(|_| Malformed)?;
        let id = bytes.try_get_u64().map_err(|_| Malformed)?;
        match kind {
            TAKE => {
                let time_left = get_time(&mut bytes)?;
                let timeout = get_time(&mut bytes)?;
                let mode = if get_flag(&mut bytes)? { ReadMode::Quorum } else { ReadMode::Lease };
                let reads_keys = get_flag(&mut bytes)?;

                let mut indexes = Vec::new();
                while bytes.has_remaining() {
                    indexes.push(IndexDemand { name: get_bytes(&mut bytes)?, must_be_complete: get_flag(&mut bytes)? });
                }
                Ok(Self::Take { id, time_left, demand: ViewDemand { mode, timeout, reads_keys, indexes } })
            }
            CHECK => Ok(Self::Check { id }),
            READ => {
                let now = get_group_time(&mut bytes)?;
                let may_need_memory = get_flag(&mut bytes)?;
                Ok(Self::Read { id, now, may_need_memory, unit: bytes })
            }
            SEARCH => {
                let time_left = get_time(&mut bytes)?;
                let view_use = if get_flag(&mut bytes)? { ViewUse::Last } else { ViewUse::NotLast };
                let user = if get_flag(&mut bytes)? { Some(get_bytes(&mut bytes)?) } else { None };
                Ok(Self::Search { id, view_use, time_left, user, args: get_all(bytes)? })
            }
            RELEASE => Ok(Self::Release { id }),
            RAISE_FENCE => Ok(Self::RaiseFence { id, lifetime: get_time(&mut bytes)? }),
            LOWER_FENCE => Ok(Self::LowerFence { id }),
            _ => Err(Malformed),
        }
    }
}

fn put_time(out: &mut BytesMut, time: Duration) {
    out.put_u32(u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
}

fn get_time(bytes: &mut Bytes) -> Result<Duration, Malformed> {
    bytes.try_get_u32().map(|ms| Duration::from_millis(ms.into())).map_err(|_| Malformed)
}

fn put_group_time(out: &mut BytesMut, time: GroupTime) {
    out.put_u16(time.era);
    out.put_u64(time.ms);
}

fn get_group_time(bytes: &mut Bytes) -> Result<GroupTime, Malformed> {
    let era = bytes.try_get_u16().map_err(|_| Malformed)?;
    let ms = bytes.try_get_u64().map_err(|_| Malformed)?;
    Ok(GroupTime { era, ms })
}

fn get_flag(bytes: &mut Bytes) -> Result<bool, Malformed> {
    bytes.try_get_u8().map(|flag| flag != 0).map_err(|_| Malformed)
}
