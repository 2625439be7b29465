//! The state of a link, which copies data from files or from another server into the group.
//!
//! A link applies streams of Redis commands. Each of its units names the link's version and raises it, so data and
//! position change together, and a unit that is repeated or outdated has no effect.
//!
//! While a link loads, its commands change hidden *staged* databases. One unit then swaps them in, so a load that fails
//! has changed nothing.
//!
//! For a link's commands nothing has expired, because a renewal may be on its way (`WriteCx::cutoff_ms`).

use crate::base::buckets::Buckets;
use crate::base::dialect::Dialect;
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};

/// The number of the first staged database in the ids of chunks.
pub(crate) const STAGED: u16 = 4096;

/// A link. A group has one at most.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// A random number.
    pub id: u64,
    /// The number of its units that had an effect.
    pub version: u64,
    /// The group time of the last one.
    pub changed_ms: u64,
    /// The link follows a server, which alone writes and expires keys. Otherwise it imports files.
    pub follows: bool,
    /// A load may replace existing keys.
    pub replaces: bool,
    /// Commands go to the staged databases.
    pub is_loading: bool,
    /// A load was completed.
    pub has_loaded: bool,
    /// Why the link has stopped; empty while it runs.
    pub error: String,
    /// The shard whose command has failed, plus one; 0 or [`Link::BETWEEN_COMMANDS`] if no command has.
    pub failed_shard: u64,
    /// The next command of that shard is omitted.
    pub skips: bool,
    /// One for each shard of the source.
    pub positions: Vec<LinkPosition>,
    /// What else the member that runs the link needs to know, as text. A zero byte and the dialect of each position may
    /// follow.
    pub description: Vec<u8>,
}

/// How much of a stream of commands was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkPosition {
    /// In bytes.
    pub offset: u64,
    /// The database that the stream has selected.
    pub db: u16,
}

/// How one shard's part of a batch fits into the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkRoute {
    /// The buckets for which the sender has chosen the commands.
    pub buckets: Buckets,
    /// The offset before the batch. At any other, the part has no effect.
    pub from: u64,
    /// The position after the batch.
    pub to: LinkPosition,
    /// If the sender has more commands for this version: the size of those up to here. The link then keeps its version.
    pub progress: u64,
    /// The shard refuses its lock if a command would fail.
    pub needs_trial: bool,
}

/// What a unit of a link does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkStep<'a> {
    /// Creates the link if the unit names version 0, or replaces it. Discards staged data.
    Set(Link),
    /// Applies commands. The link stops before the first one that fails.
    Commands {
        /// The index of their position.
        shard: usize,
        /// The bytes are only put aside, because the rest of a command or of a transaction follows.
        is_partial: bool,
        /// The next bytes of the stream.
        bytes: &'a [u8],
    },
    /// Swaps in the staged databases, and replaces the link.
    Commit(Link),
    /// Removes the link, whatever its version.
    End,
    /// Applies one shard's part of a batch. Needs [`level::ROUTED_LINKS`](crate::level::ROUTED_LINKS).
    Routed {
        /// The index of the batch's position.
        shard: usize,
        /// Where the batch begins and ends.
        route: LinkRoute,
        /// Whole commands.
        bytes: &'a [u8],
    },
}

impl Link {
    /// The description of an import that also replaces the databases for which it has no keys.
    pub const REPLACES_ALL: &[u8] = b"all";

    /// In [`Link::failed_shard`]: all shards of the tenant have stopped at the same position, for another reason than a
    /// command.
    pub const BETWEEN_COMMANDS: u64 = u64::MAX;

    /// Whether its load replaces all that the group has, and not only the databases for which it has keys.
    pub(crate) fn replaces_everything(&self) -> bool {
        self.follows || self.description_text() == Self::REPLACES_ALL
    }

    /// The description without the dialects.
    pub fn description_text(&self) -> &[u8] {
        self.description.split(|byte| *byte == 0).next().unwrap_or_default()
    }

    /// Sets the dialect of each position. Needs [`level::DIALECTS`](crate::level::DIALECTS).
    pub fn set_dialects(&mut self, dialects: impl IntoIterator<Item = Dialect>) {
        self.description.truncate(self.description_text().len());
        self.description.push(0);
        self.description.extend(dialects.into_iter().map(|dialect| dialect as u8));
    }

    /// The dialect of the commands at a position, if it was set.
    pub fn dialect(&self, shard: usize) -> Option<Dialect> {
        Dialect::of_number(*self.description.get(self.description_text().len() + 1 + shard)?)
    }

    /// In a tenant with several shards: whether these may have stopped at different commands. Only a load repairs that.
    pub(crate) fn is_torn(&self) -> bool {
        !self.error.is_empty() && self.failed_shard == 0
    }

    /// Whether the next command at this position is omitted.
    pub(crate) fn skips_next(&self, shard: usize) -> bool {
        self.skips && self.failed_shard == shard as u64 + 1
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let flags = [self.follows, self.replaces, self.is_loading, self.has_loaded, self.skips];
        out.push(flags.iter().rfold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        [self.id, self.version, self.changed_ms, self.failed_shard].into_iter().for_each(|n| wire::put_u64(out, n));
        wire::put_bytes(out, self.error.as_bytes());
        wire::put_bytes(out, &self.description);
        wire::put_len(out, self.positions.len());
        self.positions.iter().flat_map(|at| [at.offset, at.db.into()]).for_each(|n| wire::put_u64(out, n));
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let bits = reader.u8()?;
        let [follows, replaces, is_loading, has_loaded, skips] = std::array::from_fn(|bit| bits >> bit & 1 == 1);
        Ok(Self {
            follows,
            replaces,
            is_loading,
            has_loaded,
            skips,
            id: reader.u64()?,
            version: reader.u64()?,
            changed_ms: reader.u64()?,
            failed_shard: reader.u64()?,
            error: String::from_utf8_lossy(reader.bytes()?).into_owned(),
            description: reader.bytes()?.to_vec(),
            positions: (0..reader.count(2)?)
                .map(|_| Ok(LinkPosition { offset: reader.u64()?, db: reader.u16()? }))
                .collect::<Result<_, Corrupt>>()?,
        })
    }
}

impl<'a> LinkStep<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Set(link) | Self::Commit(link) => {
                out.push(if matches!(self, Self::Set(_)) { 0 } else { 1 });
                link.put(out);
            }
            Self::Commands { shard, is_partial, bytes } => {
                out.push(2 + u8::from(*is_partial));
                wire::put_len(out, *shard);
                wire::put_bytes(out, bytes);
            }
            Self::End => out.push(4),
            Self::Routed { shard, route: LinkRoute { buckets, from, to, progress, needs_trial }, bytes } => {
                out.push(5 + u8::from(*needs_trial));
                wire::put_len(out, *shard);
                out.extend(buckets.to_le_bytes());
                [*from, to.offset, to.db.into(), *progress].into_iter().for_each(|field| wire::put_u64(out, field));
                wire::put_bytes(out, bytes);
            }
        }
    }

    pub(crate) fn read(mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        let step = match reader.u8()? {
            0 => Self::Set(Link::read(&mut reader)?),
            1 => Self::Commit(Link::read(&mut reader)?),
            kind @ (2 | 3) => {
                Self::Commands { shard: reader.u16()?.into(), is_partial: kind == 3, bytes: reader.bytes()? }
            }
            4 => Self::End,
            kind @ (5 | 6) => Self::Routed {
                shard: reader.u16()?.into(),
                route: LinkRoute {
                    buckets: reader.u128_le()?,
                    from: reader.u64()?,
                    to: LinkPosition { offset: reader.u64()?, db: reader.u16()? },
                    progress: reader.u64()?,
                    needs_trial: kind == 6,
                },
                bytes: reader.bytes()?,
            },
            _ => return Err(reader.corrupt("unknown step of a link")),
        };
        reader.end().map(|()| step)
    }
}
