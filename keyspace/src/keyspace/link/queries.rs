//! What the member that runs a link asks the leader of a shard.

use super::PROGRESS;
use crate::base::buckets::{BUCKET_SLOTS, bucket_of};
use crate::base::error::Corrupt;
use crate::base::hasher::SLOTS;
use crate::base::wire::{self, Reader};
use crate::item::{Head, Item, NEVER};
use crate::keyspace::shards::list_ends::excerpt;
use crate::state::link::Link;
use crate::state::view::View;
use crate::trie::Keyed;

/// A larger value has no digest, and an answer ends when it has digested this much.
const DIGEST_BYTES: u64 = 64 << 20;

/// How much of a value a copy needs: this many elements at each end of a list, or one of the constants.
pub(super) type Extent = u64;
pub(super) const EXISTENCE: Extent = 0;
pub(super) const WHOLE: Extent = u64::MAX;

/// What a batch needs of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need {
    pub(super) extent: Extent,
    /// `None`: all databases.
    pub(super) db: Option<u16>,
}

/// A question to a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// The [`LinkState`].
    State,
    /// Copies for [`Batch::divide`](super::Batch::divide). The answer is empty if they exceed the limit.
    Copies {
        /// In bytes.
        limit: usize,
        /// The start of the first argument of a script that will run on them; otherwise empty.
        script: Vec<u8>,
        /// The keys.
        keys: Vec<(Vec<u8>, Need)>,
    },
    /// A [`KeyPage`] of this database, from this cursor on.
    Keys(u16, u64),
    /// The [`KeySummary`] of the first of these keys in a database, at least one; with digests if the flag is set.
    Summaries(u16, bool, Vec<Vec<u8>>),
}

/// Where the next commands of a link begin.
#[derive(Clone, Debug, Default)]
pub struct LinkState {
    /// The default if there is no link.
    pub link: Link,
    /// See [`LinkRoute::progress`](crate::LinkRoute::progress).
    pub progress: usize,
    /// The shards hold the start of a command.
    pub has_partial: bool,
}

/// Keys of a scan, including expired ones.
pub struct KeyPage {
    /// Some hundred at most.
    pub keys: Vec<Vec<u8>>,
    /// The next cursor, which may belong to another shard; 0 at the end.
    pub next: u64,
}

/// What a comparison needs of a key.
#[derive(Clone, Debug)]
pub struct KeySummary {
    /// As TYPE returns it.
    pub type_name: String,
    /// Its bytes or elements.
    pub length: usize,
    /// Its expiry.
    pub expire_at: Option<u64>,
    /// The time at which it expires, or its last field does.
    pub last_expiry: u64,
    /// See [`StoredKey::digest`](crate::export::StoredKey::digest). `None` for a value above 64 MB.
    pub digest: Option<u128>,
}

impl Query {
    /// Encodes it for another member.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut begin = |fields: &[u64]| fields.iter().for_each(|field| wire::put_u64(&mut out, *field));
        match self {
            Self::State => begin(&[0]),
            Self::Copies { limit, script, keys } => {
                begin(&[1, *limit as u64]);
                wire::put_bytes(&mut out, script);
                for (key, need) in keys {
                    wire::put_bytes(&mut out, key);
                    wire::put_u64(&mut out, need.extent);
                    wire::put_u64(&mut out, need.db.unwrap_or(u16::MAX).into());
                }
            }
            Self::Keys(db, cursor) => begin(&[2, (*db).into(), *cursor]),
            Self::Summaries(db, has_digests, keys) => {
                begin(&[3, (*db).into(), (*has_digests).into()]);
                keys.iter().for_each(|key| wire::put_bytes(&mut out, key));
            }
        }
        out
    }

    /// The inverse of [`Query::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let from = &mut Reader::new("query of a link", bytes);
        Ok(match from.u8()? {
            0 => Self::State,
            1 => Self::Copies {
                limit: from.u64()? as usize,
                script: owned(from)?,
                keys: from.rest(|from| {
                    Ok((owned(from)?, Need { extent: from.u64()?, db: Some(from.u16()?).filter(|db| *db != u16::MAX) }))
                })?,
            },
            2 => Self::Keys(from.u16()?, from.u64()?),
            3 => Self::Summaries(from.u16()?, from.u8()? != 0, from.rest(owned)?),
            _ => return Err(from.corrupt("unknown kind")),
        })
    }

    /// The encoded answer; `None` if another shard has the keys. It may read from flash, except for the state.
    pub fn answer(&self, view: &View) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match self {
            Self::State => {
                view.link().unwrap_or(&Link::default()).put(&mut out);
                out.push(view.has_partial_command().into());
                out.extend(view.link_item(PROGRESS).unwrap_or(vec![0; 8]));
            }
            Self::Copies { limit, script, keys } => {
                keys.iter().all(|(key, _)| view.owns(key)).then_some(())?;
                if let Some(packed) = view.pack_copies(keys, !script.is_empty(), *limit) {
                    wire::put_bytes(&mut out, &view.staged_script(script).unwrap_or_default());
                    out.extend(packed);
                }
            }
            Self::Keys(db, cursor) => {
                let at = view.colocation.position_of(*cursor);
                let slot = (at >> 32).min(SLOTS as u64 - 1) as u16;
                (view.layout.buckets & bucket_of(slot) != 0).then_some(())?;
                let bucket = u32::from(slot / BUCKET_SLOTS);
                let end = (bucket + (view.layout.buckets >> bucket).trailing_ones()) * u32::from(BUCKET_SLOTS);
                let (slots, mut keys) = (view.dbs.get(usize::from(*db)), Vec::new());
                let put = |item: std::borrow::Cow<'_, Item>| wire::put_bytes(&mut keys, item.key());
                let next = slots.map_or(0, |slots| slots.scan_before(end as usize, at, 500, put));
                wire::put_u64(&mut out, view.colocation.cursor_at(next));
                out.extend(keys);
            }
            Self::Summaries(db, has_digests, keys) => {
                let mut digested = 0;
                for key in keys {
                    view.owns(key).then_some(())?;
                    let stored = view.stored(*db, key);
                    out.push(stored.is_some().into());
                    let Some(stored) = stored else { continue };
                    let (type_name, length, expire_at) = stored.outline();
                    wire::put_bytes(&mut out, type_name.as_bytes());
                    let has_digest = *has_digests && stored.bytes() <= DIGEST_BYTES;
                    for field in [length as u64, expire_at.unwrap_or(NEVER), stored.last_expiry(), has_digest.into()] {
                        wire::put_u64(&mut out, field);
                    }
                    if has_digest {
                        out.extend(stored.digest().1.to_le_bytes());
                        digested += stored.bytes();
                    }
                    if digested >= DIGEST_BYTES {
                        break;
                    }
                }
            }
        }
        Some(out)
    }
}

fn owned(from: &mut Reader<'_>) -> Result<Vec<u8>, Corrupt> {
    from.bytes().map(<[u8]>::to_vec)
}

impl View {
    /// Packs these keys from the databases to which the link writes.
    fn pack_copies(&self, keys: &[(Vec<u8>, Need)], has_scripts: bool, limit: usize) -> Option<Vec<u8>> {
        let dbs = if self.link().is_some_and(|link| link.is_loading) { &self.staged } else { &self.dbs };
        let (mut copies, mut left) = (Vec::new(), limit as u64);
        for (key, need) in keys {
            let place = self.place(key);
            let wanted = (0..).zip(dbs).filter(|(db, _)| need.db.is_none_or(|only| only == *db));
            for (db, item) in wanted.filter_map(|(db, slots)| Some((db, slots.get(place)?))) {
                let copy = match need.extent {
                    EXISTENCE => Item::string(Head { note: 0, ..item.head() }, key, b""),
                    ends if ends >= item.elements() as u64 / 2 => item.clone(),
                    ends => excerpt(item, 0, ends as usize),
                };
                left = left.checked_sub(copy.dense_bytes())?;
                copies.push((db, copy));
            }
        }
        let mut view = self.with_only(copies.iter().map(|(db, item)| (*db, item)));
        view.settings = self.settings.clone();
        if has_scripts {
            view.scripts = self.scripts.clone();
        }
        view.pack(usize::MAX)
    }
}

impl LinkState {
    /// Decodes the answer to [`Query::State`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let from = &mut Reader::new("state of a link", bytes);
        Ok(Self { link: Link::read(from)?, has_partial: from.u8()? != 0, progress: from.u64_le()? as usize })
    }
}

impl KeyPage {
    /// Decodes the answer to [`Query::Keys`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let from = &mut Reader::new("page of keys", bytes);
        Ok(Self { next: from.u64()?, keys: from.rest(owned)? })
    }
}

impl KeySummary {
    /// Decodes the answer to [`Query::Summaries`]: `None` for a missing key.
    pub fn decode(bytes: &[u8]) -> Result<Vec<Option<Self>>, Corrupt> {
        Reader::new("summaries of keys", bytes).rest(|from| {
            if from.u8()? == 0 {
                return Ok(None);
            }
            Ok(Some(Self {
                type_name: String::from_utf8_lossy(from.bytes()?).into_owned(),
                length: from.u64()? as usize,
                expire_at: Some(from.u64()?).filter(|at| *at != NEVER),
                last_expiry: from.u64()?,
                digest: (from.u8()? != 0).then(|| from.u128_le()).transpose()?,
            }))
        })
    }

    /// Whether a payload of DUMP has the value of its digest. `tenant` provides the settings, and `limit` bounds the
    /// memory.
    pub fn has_value_of(&self, tenant: &View, payload: &[u8], limit: usize) -> bool {
        let theirs = tenant.digest_of_payload(payload, (self.type_name == "string").then_some(self.length), limit);
        theirs.is_some_and(|(type_name, digest)| type_name == self.type_name && Some(digest) == self.digest)
    }
}
