//! The format of a page, which carries cells from one site to another, and its validation.
//!
//! A page is input like any other. Invariant: merging a page that [`View::open_page`] accepts cannot fail.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use crate::base::buckets::{BUCKET_SLOTS, Buckets, bucket_of};
use crate::base::colocation::put_rules;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level::{self, Level};
use crate::base::mutant;
use crate::base::wire::{self, Reader};
use crate::state::sites::held::PartId;
use crate::state::sites::peers::{BUCKETS, Sites, indexes, put_runs, read_runs};
use crate::state::view::View;
use crate::types::cells::{Content, Kind, document, is_valid_cell, position, read_shares};

/// The format of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Version {
    One = 1,
    /// Each key and field travels with its TTL, so that the receiver can [correct](crate::types::cells::ttl) the merge.
    Two,
    /// Shares have the times that show late writes.
    Three,
    /// The receiver [holds back](crate::state::sites::held) the pages of a key until it has all of them.
    Four,
    /// The same, from a site that merges [documents by path](crate::types::cells::document).
    Five,
}

impl Version {
    /// The newest one at a feature level.
    pub(crate) fn at(level: Level) -> Self {
        match level {
            level::DOCUMENT_PATHS.. => Self::Five,
            level::WHOLE_KEYS.. => Self::Four,
            level::LATE_WRITES.. => Self::Three,
            level::SITES_V2.. => Self::Two,
            _ => Self::One,
        }
    }

    /// The newest one that does not exceed the number that a peer has stated.
    pub(super) fn up_to(number: u64) -> Self {
        match number {
            0 | 1 => Self::One,
            2 => Self::Two,
            3 => Self::Three,
            4 => Self::Four,
            _ => Self::Five,
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        match reader.u8()? {
            1 => Ok(Self::One),
            2 => Ok(Self::Two),
            3 => Ok(Self::Three),
            4 => Ok(Self::Four),
            5 => Ok(Self::Five),
            _ => Err(reader.corrupt("unknown version")),
        }
    }
}

/// Maximum size of the keys and cells in a page, unless it holds a single share of up to 48 MB.
pub const PAGE_BYTES: usize = 4 << 20;
/// Ends the cells of a key, in place of a kind.
pub(super) const END: u8 = 0;
/// Stands for [`Kind::Json`], whose own code would end the key. Pages of version 1 cannot have it.
pub(super) const JSON: u8 = 9;
/// Stands for a cell of [`Kind::Json`] that is no whole document. So a site that cannot merge it asks for an upgrade.
pub(super) const JSON_PATH: u8 = 10;
/// Added to the kind of a field's cell, or of its TTL, that travels without the other or without some of its shares.
pub(super) const PARTIAL: u8 = 0x80;

pub(crate) const NO_SITES: CmdError =
    CmdError::fixed("ERR the tenant is not a site; nothing was changed. Check the tenant, or run `quorate site join`");
pub(crate) const OTHER_LIST: CmdError =
    CmdError::fixed("SITELIST the lists of sites differ; nothing was changed. Exchange them with SITE HELLO");
pub(crate) const REMOVED: CmdError = CmdError::fixed(
    "SITEREMOVED the sending site was removed; nothing was changed. Run `quorate site leave` there, then join it again empty",
);
const FOREIGN: CmdError = CmdError::fixed(
    "ERR the page is meant for another site; nothing was changed. Check the addresses with `quorate site status`",
);
const UNLIKE: CmdError = CmdError::fixed(
    "ERR the sites differ in their number of databases or their colocation rules; nothing was changed. Let the newer site \
     leave and join again",
);
const NEWER: CmdError = CmdError::fixed(
    "SITEVERSION the page has an unknown version or type; nothing was changed. Upgrade the receiving site",
);
const OVERSIZED: CmdError =
    CmdError::fixed("ERR the page exceeds 4 MB; nothing was changed. The sender must split it into several pages");
pub(super) const WENT_BACK: CmdError = CmdError::fixed(
    "ERR the sender knows writes of this site that this site has lost; nothing was changed. Remove this site, and let it \
     leave and join again empty",
);

/// Begins an error, and is followed by the id of a site.
pub(super) const ROLLED_BACK: &str = "SITEROLLBACK ";

pub(crate) fn rolled_back(id: u16) -> CmdError {
    CmdError::new(format!(
        "{ROLLED_BACK}{id} is the id of a site whose disks went back to an earlier state; nothing was changed. Remove that \
         site, and let it leave and join again empty"
    ))
}

fn damaged(error: Corrupt) -> CmdError {
    CmdError::new(format!("ERR the page is damaged ({error}); nothing was changed. Send it again"))
}

/// Which shards a page is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// A probe is for all that own one of these buckets.
    Owners(Buckets),
    /// Another page is for the owner of its first slot.
    Slot(u16),
}

impl Destination {
    /// Reads only the head of a page. `None` if that is malformed.
    pub fn of(page: &[u8]) -> Option<Self> {
        let (head, _) = skim(page).ok()?;
        let first_slot = head.buckets.trailing_zeros() as u16 * BUCKET_SLOTS;
        Some(if head.is_probe() { Self::Owners(head.buckets) } else { Self::Slot(first_slot) })
    }
}

/// Whether the receiver must sync a page before it replies. Its sender does not repeat it, not even on a new
/// connection.
pub fn needs_sync(page: &[u8]) -> bool {
    skim(page).is_ok_and(|(head, _)| head.version >= Version::Two && !head.is_last)
}

/// The keys of a page, as far as it can be read. This validates nothing.
pub(crate) fn keys_of_page(page: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut skimmed = skim(page).ok();
    std::iter::from_fn(move || skimmed.as_mut().and_then(|(head, body)| Some(read_key(body, head.version).ok()??.key)))
}

/// The checksum with which a page ends.
pub(crate) fn checksum_of(page: &[u8]) -> u64 {
    page.last_chunk().map_or(0, |checksum| u64::from_le_bytes(*checksum))
}

fn skim(page: &[u8]) -> Result<(Head, Reader<'_>), Corrupt> {
    let mut reader = Reader::new("page", &page[..page.len().saturating_sub(size_of::<u64>())]);
    let version = Version::read(&mut reader)?;
    read_route(&mut reader)?;
    Ok((read_head(&mut reader, version)?, reader))
}

/// What a page says about its round.
pub(crate) struct Head {
    pub(crate) version: Version,
    /// Whether the sender itself still waits for the first copy of one of the buckets.
    pub(crate) is_joining: bool,
    /// The buckets that it covers.
    pub(crate) buckets: Buckets,
    /// Whether it completes them.
    pub(crate) is_last: bool,
    /// The number of buckets that the sender expects in the receiver's other shards. So it also learns of shards that
    /// merge.
    pub(crate) elsewhere: u64,
    /// The revision and the group time of the sender's view. A probe has the revision 0, and may offer a version as its
    /// time.
    pub(crate) revision: u64,
    pub(crate) time_ms: u64,
    /// For each bucket, the revision after which the round starts, and the sender's ack.
    pub(crate) rows: [[u64; 2]; BUCKETS],
    /// The last part that the receiver must hold of the page's first key, if the page continues that key.
    pub(crate) follows: Option<PartId>,
    /// Whether the page is a part itself: it has one key, of which more changes follow.
    pub(crate) is_part: bool,
}

impl Head {
    pub(crate) fn is_probe(&self) -> bool {
        self.revision == 0 || self.buckets == 0
    }

    /// The newest version that the sender of a probe can send.
    pub(crate) fn offer(&self) -> Version {
        if self.revision == 0 { Version::up_to(self.time_ms) } else { Version::One }
    }
}

/// The cells of a key in a page: kind, name and encoded shares.
pub(crate) struct PageKey<'a> {
    pub(crate) db: u16,
    pub(crate) key: &'a [u8],
    pub(crate) cells: Vec<(Kind, &'a [u8], &'a [u8])>,
    /// See [`Side::data_ends_ms`](crate::types::cells::ttl::Side::data_ends_ms). Version 1 does not say.
    pub(crate) data_ends_ms: Option<u64>,
    /// The names of the cells that are marked as [`PARTIAL`].
    pub(crate) partial: BTreeSet<&'a [u8]>,
    /// Whether a cell has the code [`JSON_PATH`].
    has_paths: bool,
}

impl PageKey<'_> {
    /// Whether it could have been split into several pages. A cell stays with the TTLs that belong to it.
    fn is_divisible(&self, version: Version) -> bool {
        let data = self.cells.iter().filter(|(kind, ..)| version == Version::One || *kind < Kind::Expiry);
        self.cells.len() > 3 || data.count() > 1
    }
}

/// A valid page.
pub(crate) struct OpenPage<'a> {
    pub(crate) sender: u16,
    pub(crate) head: Head,
    pub(crate) keys: Vec<PageKey<'a>>,
}

impl View {
    /// A hash of what all sites must have in common, so that a key has the same database and bucket everywhere.
    fn shape(&self) -> u64 {
        let mut bytes = self.databases().to_le_bytes().to_vec();
        put_rules(self.colocation.rules(), &mut bytes);
        xxh3_64(&bytes)
    }

    pub(super) fn encode_page(&self, sites: &Sites, peer: u16, head: &Head, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(body.len() + 128);
        out.push(head.version as u8);
        [sites.fingerprint(), self.shape()].into_iter().for_each(|hash| out.extend_from_slice(&hash.to_le_bytes()));
        [sites.own(), peer].into_iter().for_each(|id| wire::put_u64(&mut out, id.into()));
        wire::put_bytes(&mut out, &sites.membership());
        out.extend_from_slice(&head.buckets.to_le_bytes());
        [head.elsewhere << 1 | u64::from(head.is_last), head.revision, head.time_ms]
            .into_iter()
            .for_each(|field| wire::put_u64(&mut out, field));
        put_runs(&head.rows, &mut out);
        out.extend((head.version >= Version::Two).then_some(u8::from(head.is_joining)));
        if head.version >= Version::Four {
            let earlier_parts = head.follows.map_or(0, |last| u64::from(last.index) + 1);
            wire::put_u64(&mut out, earlier_parts << 1 | u64::from(head.is_part));
            out.extend(head.follows.iter().flat_map(|last| last.checksum.to_le_bytes()));
        }
        out.extend_from_slice(body);
        out.extend_from_slice(&xxh3_64(&out).to_le_bytes());
        out
    }

    /// Validates a page before it is proposed, so that the log holds no invalid one. An outline is enough for this. The
    /// work is proportional to the page.
    ///
    /// # Errors
    /// The reply for the sender.
    pub fn check_page(&self, page: &[u8]) -> Result<(), CmdError> {
        // This member's view may be older than the one that the sender has seen.
        self.open_page(page, u64::MAX).map(drop)
    }

    /// The buckets that a page completes, and the database, key, kind and name of each cell in it. For oracles.
    ///
    /// # Errors
    /// As [`View::check_page`].
    pub fn paths_of_page<'a>(&self, page: &'a [u8]) -> Result<(Buckets, Vec<CellAddress<'a>>), CmdError> {
        let OpenPage { head, keys, .. } = self.open_page(page, u64::MAX)?;
        let paths = keys.iter().flat_map(|key| key.cells.iter().map(|(kind, name, _)| (key.db, key.key, *kind, *name)));
        Ok((if head.is_last { head.buckets } else { 0 }, paths.collect()))
    }

    /// Decodes and validates a page. It must not name a later revision of this site than `own_revision`.
    pub(crate) fn open_page<'a>(&self, page: &'a [u8], own_revision: u64) -> Result<OpenPage<'a>, CmdError> {
        let sites = self.sites().ok_or(NO_SITES)?;
        // Every version ends with the checksum, so damage never looks like a newer version.
        let checked = page.split_last_chunk().filter(|(rest, sum)| xxh3_64(rest) == u64::from_le_bytes(**sum));
        let (page, _) = checked.ok_or_else(|| damaged(Corrupt::Bytes { what: "page", why: "wrong checksum" }))?;
        let mut reader = Reader::new("page", page);
        let version =
            Version::read(&mut reader).ok().filter(|version| *version <= Version::at(self.level)).ok_or(NEWER)?;
        let (fingerprint, shape, sender, receiver, membership) = read_route(&mut reader).map_err(damaged)?;
        if fingerprint != sites.fingerprint() || receiver != sites.own() {
            return Err(FOREIGN);
        }
        if shape != self.shape() {
            return Err(UNLIKE);
        }
        if sites.get(sender).is_some_and(|sender| sender.is_removed) {
            return Err(REMOVED);
        }
        if sites.cursors(sender).is_none() || membership != sites.membership() && !mutant!(OtherListAccepted) {
            return Err(OTHER_LIST);
        }
        if let Some(id) = [receiver, sender].into_iter().find(|id| sites.is_rolled_back(*id)) {
            return Err(rolled_back(id));
        }
        let head = read_head(&mut reader, version).map_err(damaged)?;
        let (size, mut keys) = (reader.left(), Vec::new());
        while reader.left() > 0 {
            let key = read_key(&mut reader, version).map_err(damaged)?;
            keys.push(key.filter(|key| !key.has_paths || self.level >= level::DOCUMENT_PATHS).ok_or(NEWER)?);
            if size > PAGE_BYTES && (keys.len() > 1 || keys[0].is_divisible(version)) {
                return Err(OVERSIZED);
            }
        }
        let is_invalid_part = head.is_part && (head.is_last || keys.len() != 1);
        if is_invalid_part || head.follows.is_some() && keys.is_empty() {
            return Err(damaged(reader.corrupt("an invalid part")));
        }
        let mut latest_own = indexes(head.buckets).map(|bucket| head.rows[bucket][1]).max().unwrap_or(0);
        let mut authors = Vec::new();
        for (nth, PageKey { db, key, cells, has_paths, .. }) in keys.iter().enumerate() {
            // The page that ends a chain may have nothing to add.
            let lacks_cells = cells.is_empty() && (nth > 0 || head.follows.is_none());
            if *db >= self.databases() || head.buckets & bucket_of(self.slot_of(key)) == 0 || lacks_cells {
                return Err(damaged(reader.corrupt("a key outside its round")));
            }
            for (kind, name, shares) in cells {
                let shares = read_shares(shares).map_err(damaged)?;
                if size > PAGE_BYTES && shares.len() > 1 && (version == Version::One || *kind < Kind::Expiry) {
                    return Err(OVERSIZED);
                }
                let is_possible = shares.iter().all(|share| {
                    let is_early = share.site != sender || share.revision() <= head.revision;
                    let fits_version = version >= Version::Three || !share.has_times(*kind);
                    share.content != Content::Visible && sites.get(share.site).is_some() && is_early && fits_version
                });
                let can_merge = match kind {
                    Kind::List => position::has_room(name),
                    Kind::Json if *has_paths => document::name::has_room(name),
                    Kind::Json => document::is_whole_document(name, &shares),
                    _ => true,
                };
                if shares.is_empty() || !is_possible || !can_merge || !is_valid_cell(*kind, name, &shares) {
                    return Err(damaged(reader.corrupt("an invalid cell")));
                }
                let own = shares.iter().find(|share| share.site == sites.own());
                latest_own = latest_own.max(own.map_or(0, |own| own.revision()));
                authors.extend(shares.iter().map(|share| (*kind, *name, share.site)));
            }
            if has_repeats(&mut authors) {
                return Err(damaged(reader.corrupt("a repeated share")));
            }
            authors.clear();
        }
        if has_repeats(&mut Vec::from_iter(keys.iter().map(|key| (key.db, key.key)))) {
            return Err(damaged(reader.corrupt("a repeated key")));
        }
        // The revisions of other shards are unknown here.
        let went_back = latest_own > own_revision && head.buckets & !self.layout.buckets == 0;
        if went_back { Err(WENT_BACK) } else { Ok(OpenPage { sender, head, keys }) }
    }
}

/// The database, key, kind and name of a cell.
pub type CellAddress<'a> = (u16, &'a [u8], Kind, &'a [u8]);

/// No sender repeats a key or a share. Each repetition would cost a few bytes, but could copy a whole value in a merge.
fn has_repeats<T: Ord>(all: &mut [T]) -> bool {
    all.sort_unstable();
    all.windows(2).any(|two| two[0] == two[1])
}

/// The fingerprint, the shape, the sender, the receiver and the membership.
fn read_route<'a>(reader: &mut Reader<'a>) -> Result<(u64, u64, u16, u16, &'a [u8]), Corrupt> {
    Ok((reader.u64_le()?, reader.u64_le()?, reader.u16()?, reader.u16()?, reader.bytes()?))
}

fn read_head(reader: &mut Reader<'_>, version: Version) -> Result<Head, Corrupt> {
    let (buckets, packed, revision, time_ms) = (reader.u128_le()?, reader.u64()?, reader.u64()?, reader.u64()?);
    let (rows, is_joining) = (read_runs(reader)?, version >= Version::Two && reader.u8()? != 0);
    let (is_last, elsewhere) = (packed & 1 == 1, packed >> 1);

    let parts = if version >= Version::Four { reader.u64()? } else { 0 };
    let earlier_parts = u32::try_from(parts >> 1).map_err(|_| reader.corrupt("number of parts"))?;
    let follows = match earlier_parts.checked_sub(1) {
        Some(index) => Some(PartId { index, checksum: reader.u64_le()? }),
        None => None,
    };
    let is_part = parts & 1 == 1;
    Ok(Head { version, is_joining, buckets, is_last, elsewhere, revision, time_ms, rows, follows, is_part })
}

/// `None` if a cell has an unknown kind.
fn read_key<'a>(reader: &mut Reader<'a>, version: Version) -> Result<Option<PageKey<'a>>, Corrupt> {
    let (db, key, state) = (reader.u16()?, reader.bytes()?, if version >= Version::Two { reader.u64()? } else { 0 });
    let data_ends_ms = (state > 0).then(|| state.wrapping_sub(2));
    let mut key = PageKey { db, key, cells: Vec::new(), data_ends_ms, partial: BTreeSet::new(), has_paths: false };
    loop {
        let code = reader.u8()?;
        // These cells are enough to reject an oversized page.
        if code == END || reader.left() > PAGE_BYTES && key.is_divisible(version) {
            return Ok(Some(key));
        }

        let mark = if version >= Version::Two { code & PARTIAL } else { 0 };
        let kind = match code - mark {
            JSON if version >= Version::Two => Some(Kind::Json),
            JSON_PATH if version >= Version::Four => Some(Kind::Json),
            code => Kind::of_code(code).filter(|_| code != END),
        };
        let Some(kind) = kind else { return Ok(None) };
        key.has_paths |= code - mark == JSON_PATH;
        let name = reader.bytes()?;
        key.cells.push((kind, name, reader.bytes()?));
        key.partial.extend((mark != 0).then_some(name));
    }
}
