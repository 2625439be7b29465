//! The unit with which a member watches missing keys for its clients, and releases their marks afterwards.
//! `state/watch_marks.rs` explains the marks.

use bytes::Bytes;

use crate::base::buckets::{Obstacle, bucket_of};
use crate::base::condition::Condition;
use crate::base::error::Corrupt;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::base::wire::{self, Reader};
use crate::cx::Moment;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
pub use crate::state::watch_marks::MOST_WATCH_MARKS;
use crate::state::watch_marks::MarkName;

/// The kind of these units. They need [`level::EXACT_WATCHES`].
pub(crate) const WATCH: u8 = 28;

/// What [`View::revision_for_watch`] returns for a key that needs a mark. No key has this revision.
pub const NEEDS_MARK: u64 = u64::MAX;

const MARK: u8 = 0;
const RELEASE: u8 = 1;

/// One client's share in a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldMark {
    name: MarkName,
    since: u64,
}

impl HeldMark {
    /// The slot of its key.
    pub fn slot(self) -> u16 {
        self.name.slot()
    }
}

/// What a shard returns for each key of [`WatchStep::Mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watched {
    /// The number for [`Watch::revision`](crate::Watch::revision).
    pub revision: u64,
    /// `None` if the key exists by now.
    pub mark: Option<HeldMark>,
}

impl Watched {
    /// Decodes the reply to [`WatchStep::Mark`]. `None` if it is malformed, or is not one for that number of keys.
    pub fn decode_all(reply: &[u8], keys: usize) -> Option<Vec<Self>> {
        let read = |reader: &mut Reader<'_>| {
            let (revision, name) = (reader.u64_le()?, MarkName(reader.u64_le()?));
            let mark = match Condition::decode(&[], revision) {
                (_, Condition::StillMissing(since)) => Some(HeldMark { name, since }),
                _ => None,
            };
            Ok(Self { revision, mark })
        };
        let fields = reply.strip_prefix(b"W")?.strip_suffix(b"\r\n")?;
        Reader::new("reply to WATCH", fields).rest(read).ok().filter(|all| all.len() == keys)
    }
}

/// See the module's documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchStep<'a> {
    /// Watches these keys, each with its database, and marks those that are missing. See [`Watched`].
    Mark(Vec<(u16, &'a [u8])>),
    /// Releases marks that their clients no longer need.
    Release(Vec<HeldMark>),
}

impl<'a> WatchStep<'a> {
    /// Encodes the unit.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![WATCH];
        match self {
            Self::Mark(keys) => {
                out.push(MARK);
                for (db, key) in keys {
                    wire::put_u64(&mut out, u64::from(*db));
                    wire::put_bytes(&mut out, key);
                }
            }
            Self::Release(marks) => {
                out.push(RELEASE);
                for HeldMark { name, since } in marks {
                    out.extend_from_slice(&name.0.to_le_bytes());
                    wire::put_u64(&mut out, *since);
                }
            }
        }
        out.into()
    }

    pub(crate) fn read(mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        match reader.u8()? {
            MARK => reader.rest(|reader| Ok((reader.u16()?, reader.bytes()?))).map(Self::Mark),
            RELEASE => reader
                .rest(|reader| Ok(HeldMark { name: MarkName(reader.u64_le()?), since: reader.u64()? }))
                .map(Self::Release),
            _ => Err(reader.corrupt("unknown step of WATCH")),
        }
    }

    /// The number of its keys or marks.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Mark(keys) => keys.len(),
            Self::Release(marks) => marks.len(),
        }
    }
}

impl View {
    /// Like [`View::revision_of`], but returns [`NEEDS_MARK`] for a missing key if the shard keeps marks. The leader
    /// decides that, because another member may not know the shard's present level.
    pub fn revision_for_watch(&self, moment: &Moment, db: u16, key: &[u8]) -> u64 {
        match self.revision_of(moment, db, key) {
            0 if self.level >= level::EXACT_WATCHES => NEEDS_MARK,
            revision => revision,
        }
    }

    /// Why a step cannot run in this shard. Locks do not matter to it: the commit of a lock ends the marks of the keys
    /// that it creates.
    pub(crate) fn obstacle_to_watching(&self, step: &WatchStep<'_>) -> Option<Obstacle> {
        let is_foreign = |slot: u16| self.layout.buckets & bucket_of(slot) == 0;
        let has_moved = match step {
            WatchStep::Mark(keys) => keys.iter().any(|(_, key)| is_foreign(self.slot_of(key))),
            WatchStep::Release(marks) => marks.iter().any(|mark| is_foreign(mark.slot())),
        };
        has_moved.then_some(Obstacle::Moved(self.layout.moves))
    }
}

impl KeyspaceState {
    /// Runs a step, and writes its reply.
    pub(crate) fn run_watch_step(&mut self, step: &WatchStep<'_>, out: &mut ReplyBuf) {
        self.revision += 1;
        out.bound(usize::MAX);

        match step {
            WatchStep::Mark(keys) => {
                // The frame keeps the binary fields from looking like a rejection or a trailer.
                out.raw(b"W");
                for (db, key) in keys {
                    let name = self.place(key).mark_name(*db);
                    let revision = self.watch_key(*db, key, name);
                    out.raw([revision, name.0].map(u64::to_le_bytes).as_flattened());
                }
                out.raw(b"\r\n");
            }
            WatchStep::Release(marks) => {
                marks.iter().for_each(|mark| self.release_mark(mark.name, mark.since));
                out.ok();
            }
        }
    }

    /// Returns the number that EXEC needs to check a key.
    fn watch_key(&mut self, db: u16, key: &[u8], name: MarkName) -> u64 {
        let revision = self.revision_for_watch(&Moment::new(self.now_ms, 0), db, key);
        if revision != NEEDS_MARK {
            return revision;
        }
        let (_, number) = Condition::StillMissing(self.hold_mark(name)).encode(&[]);
        number
    }
}
