//! The replicated state of a site: its identity, the list of all sites, and a cursor for each peer and bucket.
//!
//! The list only grows, so lists merge by union. Invariant: a change of its ids or removal marks resets all acks and
//! times. Collection and expiry then wait until every peer has sent a round with the same list.
//!
//! Each shard has its own copy. The cursors and the numbers of tombstones are valid only for the buckets that it owns,
//! and move with them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::sync::Arc;

use siphasher::sip::SipHasher13;

use crate::base::buckets::{ALL_BUCKETS, Buckets};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level::{self, Level};
use crate::base::mutant;
use crate::base::wire::{self, Reader};
use crate::item::NEVER;

/// The number of buckets.
pub(crate) const BUCKETS: usize = Buckets::BITS as usize;
/// Maximum length of the list, including removed sites.
const MAX_LISTED: usize = 1024;

/// The numbers of the buckets in a set.
pub(crate) fn indexes(buckets: Buckets) -> impl Iterator<Item = usize> {
    (0..BUCKETS).filter(move |bucket| buckets >> bucket & 1 == 1)
}

/// An entry in the list of sites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// A random number other than 0, which is never used again.
    pub id: u16,
    /// Its name: 1 to 64 printable ASCII characters without spaces.
    pub name: String,
    /// How other sites reach it: at most 32 addresses of 512 bytes. They must not contain a password.
    pub addresses: Vec<String>,
    /// The number of times that it has changed its addresses.
    pub version: u64,
    /// Whether it was removed. That is permanent.
    pub is_removed: bool,
}

impl Site {
    /// Encodes a list, for `SITE HELLO` and `SITE JOIN`.
    pub fn encode_list(list: &[Self]) -> Vec<u8> {
        let mut out = Vec::new();
        for site in list {
            [site.id.into(), site.version, site.is_removed.into()].into_iter().for_each(|n| wire::put_u64(&mut out, n));
            wire::put_bytes(&mut out, site.name.as_bytes());
            wire::put_len(&mut out, site.addresses.len());
            site.addresses.iter().for_each(|address| wire::put_bytes(&mut out, address.as_bytes()));
        }
        out
    }

    /// Decodes a list.
    ///
    /// # Errors
    /// If the bytes are not the output of [`Site::encode_list`].
    pub fn decode_list(bytes: &[u8]) -> Result<Vec<Self>, Corrupt> {
        Reader::new("list of sites", bytes).rest(|reader| {
            let (id, version, is_removed, name) =
                (reader.u16()?, reader.u64()?, reader.u64()? != 0, read_text(reader)?);
            let addresses = (0..reader.count(1)?).map(|_| read_text(reader)).collect::<Result<_, _>>()?;
            Ok(Self { id, name, addresses, version, is_removed })
        })
    }

    fn check(&self) -> Result<(), CmdError> {
        const INVALID: CmdError = CmdError::fixed(
            "ERR invalid site; nothing was changed. A site needs an id other than 0, a name of 1 to 64 printable characters \
             without spaces, and at most 32 addresses of 512 bytes",
        );
        let has_name = (1..=64).contains(&self.name.len()) && self.name.bytes().all(|byte| byte.is_ascii_graphic());
        let has_addresses = self.addresses.len() <= 32 && self.addresses.iter().all(|address| address.len() <= 512);
        if self.id != 0 && has_name && has_addresses { Ok(()) } else { Err(INVALID) }
    }
}

pub(crate) fn read_text(reader: &mut Reader<'_>) -> Result<String, Corrupt> {
    String::from_utf8(reader.bytes()?.to_vec()).map_err(|_| reader.corrupt("text"))
}

/// The last complete round from a peer. All numbers come from one view of that peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The peer's revision: this site has all of its changes up to there.
    pub revision: u64,
    /// The peer has all changes of this site up to this revision.
    pub ack: u64,
    /// The peer's group time: this site has all of its earlier writes.
    pub time_ms: u64,
}

impl Cursor {
    fn combine(self, other: Self, pick: fn(u64, u64) -> u64) -> Self {
        let (revision, ack) = (pick(self.revision, other.revision), pick(self.ack, other.ack));
        Self { revision, ack, time_ms: pick(self.time_ms, other.time_ms) }
    }
}

/// Writes one row of numbers for each bucket. Equal neighbours form a run.
pub(crate) fn put_runs<const N: usize>(rows: &[[u64; N]; BUCKETS], out: &mut Vec<u8>) {
    for run in rows.chunk_by(|one, next| one == next) {
        wire::put_len(out, run.len());
        run[0].iter().for_each(|number| wire::put_u64(out, *number));
    }
}

pub(crate) fn read_runs<const N: usize>(reader: &mut Reader<'_>) -> Result<[[u64; N]; BUCKETS], Corrupt> {
    let (mut rows, mut at) = ([[0; N]; BUCKETS], 0);
    while at < BUCKETS {
        let (len, mut row) = (usize::from(reader.u16()?), [0; N]);
        for number in &mut row {
            *number = reader.u64()?;
        }
        rows.get_mut(at..at + len).filter(|_| len > 0).ok_or(reader.corrupt("run of buckets"))?.fill(row);
        at += len;
    }
    Ok(rows)
}

/// Appends the ids of some sites.
pub(crate) fn put_ids(ids: &BTreeSet<u16>, out: &mut Vec<u8>) {
    wire::put_len(out, ids.len());
    ids.iter().for_each(|id| wire::put_u64(out, (*id).into()));
}

pub(crate) fn read_ids(reader: &mut Reader<'_>) -> Result<BTreeSet<u16>, Corrupt> {
    (0..reader.count(1)?).map(|_| reader.u16()).collect()
}

/// What a site knows about itself and the others. It has no `Debug`, because it holds the token.
#[derive(Clone)]
pub struct Sites {
    token: Vec<u8>,
    own: u16,
    pub(crate) credentials: u64,
    /// The revision at which the site has paused its writes in order to leave, or 0.
    pub(crate) paused_at: u64,
    /// In ascending order of the ids.
    list: Vec<Site>,
    /// Has an entry for each peer.
    cursors: BTreeMap<u16, [Cursor; BUCKETS]>,
    /// The buckets that the shard owns. Derived from its layout.
    pub(crate) buckets: Buckets,
    /// The buckets of which this site has no copy yet since it has joined.
    pub(crate) uncopied: Buckets,
    /// The sites that have lost changes which others know, perhaps this one. Nothing is exchanged with them any more.
    pub(crate) rolled_back: BTreeSet<u16>,
    /// The peers that merge documents by path. One that joins sites which all do is presumed to, until its first probe.
    pub(crate) peers_with_paths: BTreeSet<u16>,
}

impl Sites {
    pub(crate) fn new(token: &[u8], own: u16, credentials: u64, list: &[Site]) -> Result<Self, CmdError> {
        const INVALID: CmdError = CmdError::fixed(
            "ERR a site needs a token of 16 to 256 bytes, and an entry in the list; nothing was changed",
        );
        let (token, cursors) = (token.to_vec(), BTreeMap::new());
        let (list_so_far, buckets, rolled_back) = (Vec::new(), ALL_BUCKETS, BTreeSet::new());
        let mut sites = Self {
            token,
            own,
            credentials,
            paused_at: 0,
            list: list_so_far,
            cursors,
            buckets,
            uncopied: 0,
            rolled_back,
            peers_with_paths: BTreeSet::new(),
        };
        sites.adopt(list)?;
        if (16..=256).contains(&sites.token.len()) && sites.get(own).is_some() { Ok(sites) } else { Err(INVALID) }
    }

    /// The secret that all sites of the tenant share. It must not appear in a log or a reply.
    pub fn token(&self) -> &[u8] {
        &self.token
    }

    /// Whether this is the token. The time does not depend on where the bytes differ.
    pub fn has_token(&self, token: &[u8]) -> bool {
        let differences = self.token.iter().zip(token).fold(0, |all, (own, other)| all | own ^ other);
        std::hint::black_box(differences) == 0 && token.len() == self.token.len()
    }

    /// A hash of the token, by which a page names its tenant.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.token);
        hasher.finish()
    }

    /// The id of this site.
    pub fn own(&self) -> u16 {
        self.own
    }

    /// The id under which the members keep the credentials for the peers.
    pub fn credentials(&self) -> u64 {
        self.credentials
    }

    /// All sites in the order of their ids, including this one and the removed ones.
    pub fn list(&self) -> &[Site] {
        &self.list
    }

    /// The site with this id.
    pub fn get(&self, id: u16) -> Option<&Site> {
        self.list.iter().find(|site| site.id == id)
    }

    /// The sites with which this one exchanges changes. A removed site has none.
    pub fn peers(&self) -> impl Iterator<Item = &Site> {
        self.list.iter().filter(|site| self.cursors.contains_key(&site.id))
    }

    /// Whether this site knows that it was removed.
    pub fn is_removed(&self) -> bool {
        self.get(self.own).is_some_and(|own| own.is_removed)
    }

    /// Whether this site has paused its writes in order to leave.
    pub fn is_paused(&self) -> bool {
        self.paused_at > 0
    }

    /// Whether this site is paused, and can leave without losing a write of this shard.
    pub fn has_delivered(&self) -> bool {
        let has_all = |peer: &Site| self.cursor(peer.id).is_some_and(|cursor| cursor.ack >= self.paused_at);
        self.is_paused() && (self.cursors.is_empty() || self.sound_peers().any(has_all))
    }

    /// Whether this site has joined, and lacks the first copy of some of this shard's keys.
    #[inline]
    pub fn is_joining(&self) -> bool {
        self.uncopied & self.buckets != 0
    }

    /// Whether the disks of a site went back to an earlier state. That lasts until an operator removes it, or all its
    /// peers.
    pub fn is_rolled_back(&self, id: u16) -> bool {
        self.rolled_back.contains(&id)
    }

    /// Whether there are peers, and all merge documents by path.
    pub fn merge_paths(&self) -> bool {
        !self.cursors.is_empty() && self.cursors.keys().all(|peer| self.peers_with_paths.contains(peer))
    }

    /// The peers whose acks count.
    pub(crate) fn sound_peers(&self) -> impl Iterator<Item = &Site> {
        self.peers().filter(|peer| !self.is_rolled_back(peer.id) && !self.is_rolled_back(self.own))
    }

    /// The lowest numbers in the cursors of a peer. Its data is copied once the revision is above 0.
    pub fn cursor(&self, peer: u16) -> Option<Cursor> {
        self.cursor_in(peer, self.buckets)
    }

    /// Like [`Self::cursor`], for those of these buckets that the shard owns. All numbers are 0 if it owns none of
    /// them.
    pub fn cursor_in(&self, peer: u16, buckets: Buckets) -> Option<Cursor> {
        let cursors = self.cursors.get(&peer)?;
        let owned = indexes(buckets & self.buckets).map(|bucket| cursors[bucket]);
        Some(owned.reduce(|one, other| one.combine(other, u64::min)).unwrap_or_default())
    }

    fn lowest(&self) -> impl Iterator<Item = Cursor> {
        self.cursors.keys().filter_map(|peer| self.cursor(*peer))
    }

    pub(crate) fn cursors(&self, peer: u16) -> Option<&[Cursor; BUCKETS]> {
        self.cursors.get(&peer)
    }

    /// The revision up to which all peers have this site's changes in a bucket. Each bucket has its own, so that a full
    /// site can collect the first buckets of a round to make room for the others.
    pub(crate) fn stable(&self, bucket: usize) -> u64 {
        let acks = self.cursors.values().map(|cursors| cursors[bucket].ack);
        let stable = if mutant!(OneAckIsEnough) { acks.max() } else { acks.min() };
        stable.unwrap_or(NEVER - 1)
    }

    /// The time before which all writes of the peers have arrived, at most `now_ms`.
    pub fn horizon_ms(&self, now_ms: u64) -> u64 {
        self.lowest().filter(|_| !mutant!(ExpiredEarly)).fold(now_ms, |horizon, cursor| horizon.min(cursor.time_ms))
    }

    /// Whether no write of a site up to one of its revisions can still arrive in a bucket.
    pub(crate) fn has_all(&self, site: u16, bucket: usize, revision: u64) -> bool {
        match self.cursors.get(&site) {
            Some(cursors) => revision <= cursors[bucket].revision,
            // Each peer has relayed the writes of a removed site with its first round after the removal.
            None => site == self.own || self.cursors.values().all(|cursors| cursors[bucket].time_ms > 0),
        }
    }

    /// The error for writes of clients, if this site rejects them.
    pub(crate) fn refusal(&self, level: Level) -> Option<CmdError> {
        const ROLLED_BACK: CmdError = CmdError::fixed(
            "READONLY This site was rolled back, and its writes would reach no other site. Use another site, and \
             replace this one",
        );
        const REMOVED: CmdError = CmdError::fixed(
            "READONLY This site was removed, so it rejects writes. Run `quorate site leave` to use the tenant alone",
        );
        const PAUSED: CmdError = CmdError::fixed("READONLY This site is leaving, so it rejects writes. Retry shortly");
        if self.is_removed() {
            Some(REMOVED)
        } else if self.rejects_for_rollback(level) {
            Some(ROLLED_BACK)
        } else {
            self.is_paused().then_some(PAUSED)
        }
    }

    /// Whether this site rejects writes because it was rolled back.
    pub(crate) fn rejects_for_rollback(&self, level: Level) -> bool {
        self.is_rolled_back(self.own) && level >= level::READ_ONLY_ROLLBACKS
    }

    /// The ids and removal marks, which must be equal at the sender and the receiver of a page.
    pub(crate) fn membership(&self) -> Vec<u8> {
        let marked = |site: &Site| [site.id as u8, (site.id >> 8) as u8, site.is_removed.into()];
        self.list.iter().flat_map(marked).collect()
    }

    /// Merges another list into this one. After an error, nothing has changed.
    pub(crate) fn adopt(&mut self, other: &[Site]) -> Result<(), CmdError> {
        const TOO_MANY: CmdError = CmdError::fixed(
            "ERR the list of sites is full; nothing was changed. Let all sites leave, and create new ones",
        );
        let mut list = self.list.clone();
        for site in other {
            site.check()?;
            match list.binary_search_by_key(&site.id, |known| known.id) {
                Err(_) if list.len() == MAX_LISTED => return Err(TOO_MANY),
                Err(at) => list.insert(at, site.clone()),
                Ok(at) if list[at].name != site.name => {
                    return Err(CmdError::new(format!(
                        "ERR the sites {} and {} have the same id; nothing was changed. Let one of them leave and join again",
                        list[at].name, site.name
                    )));
                }
                Ok(at) => {
                    let is_removed = list[at].is_removed || site.is_removed;
                    let newer = if site.version > list[at].version { site } else { &list[at] };
                    list[at] = Site { is_removed, ..newer.clone() };
                }
            }
        }
        let before = self.membership();
        self.list = list;
        if self.membership() != before {
            let merged_paths = self.merge_paths();
            let (old, is_removed) = (std::mem::take(&mut self.cursors), self.is_removed());
            let reset = |cursor: Cursor| match mutant!(NewListKeepsAcks) {
                true => cursor,
                false => Cursor { revision: cursor.revision, ..Cursor::default() },
            };
            for peer in self.list.iter().filter(|site| !is_removed && !site.is_removed && site.id != self.own) {
                let cursors = old.get(&peer.id).map_or([Cursor::default(); BUCKETS], |cursors| cursors.map(reset));
                self.cursors.insert(peer.id, cursors);
                self.peers_with_paths.extend(merged_paths.then_some(peer.id));
            }

            self.rolled_back.retain(|id| *id == self.own || self.cursors.contains_key(id));
            self.peers_with_paths.retain(|id| self.cursors.contains_key(id));
            if self.cursors.is_empty() {
                (self.uncopied, self.rolled_back) = Default::default();
            }
        }
        Ok(())
    }

    /// Records a complete round for one bucket.
    pub(crate) fn advance(&mut self, peer: u16, bucket: usize, to: Cursor, level: Level) {
        let Some(cursors) = self.cursors.get_mut(&peer) else { return };
        let is_later_round = to.revision > cursors[bucket].revision;
        cursors[bucket] = cursors[bucket].combine(to, u64::max);

        // The peer's time may have gone back, and its next writes are then earlier than its last round said.
        if is_later_round && level >= level::ERAS {
            cursors[bucket].time_ms = to.time_ms;
        }
    }

    /// Takes over the cursors of some buckets from another shard.
    pub(crate) fn add_buckets(&mut self, source: &Self, buckets: Buckets) {
        for (peer, cursors) in &mut self.cursors {
            for bucket in indexes(buckets) {
                cursors[bucket] = source.cursors(*peer).map_or_else(Cursor::default, |theirs| theirs[bucket]);
            }
        }
        self.buckets |= buckets;
        self.peers_with_paths.extend(source.peers_with_paths.iter().filter(|id| self.cursors.contains_key(id)));
        self.uncopied = self.uncopied & !buckets | source.uncopied & buckets;
        if self.is_paused() {
            self.paused_at = self.paused_at.max(source.paused_at);
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        wire::put_bytes(out, &self.token);
        [self.own.into(), self.credentials, self.paused_at].into_iter().for_each(|field| wire::put_u64(out, field));
        wire::put_bytes(out, &Site::encode_list(&self.list));
        for cursors in self.cursors.values() {
            put_runs(&cursors.map(|cursor| [cursor.revision, cursor.ack, cursor.time_ms]), out);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let (token, own, credentials, paused_at) = (reader.bytes()?, reader.u16()?, reader.u64()?, reader.u64()?);
        let list = Site::decode_list(reader.bytes()?)?;
        let mut sites = Self::new(token, own, credentials, &list).map_err(|_| reader.corrupt("list of sites"))?;
        for cursors in sites.cursors.values_mut() {
            *cursors = read_runs(reader)?.map(|[revision, ack, time_ms]| Cursor { revision, ack, time_ms });
        }
        Ok(Self { paused_at, ..sites })
    }

    /// Whether [`Sites::put_gaps`] has anything to write.
    pub(crate) fn has_gaps(&self) -> bool {
        self.uncopied != 0 || !self.rolled_back.is_empty()
    }

    pub(crate) fn put_gaps(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.uncopied.to_le_bytes());
        put_ids(&self.rolled_back, out);
    }

    pub(crate) fn read_gaps(&mut self, reader: &mut Reader<'_>) -> Result<(), Corrupt> {
        self.uncopied = reader.u128_le()?;
        self.rolled_back = read_ids(reader)?;
        Ok(())
    }
}

/// The state that changes with the shadows, and that a rollback restores with them.
#[derive(Clone, Default)]
pub(crate) struct ShadowState {
    /// The number in each bucket, so that a move need not count them. `None` stands for zeros.
    tombstones: Option<Arc<[u64; BUCKETS]>>,
    pub(crate) conflicts: u64,
    /// While a first site records its keys: the database and the cursor from which keys may lack a shadow.
    pub(crate) unrecorded: Option<(u16, u64)>,
    /// While pages find the site at `maxmemory`: the size of its keys and shadows when the first one did. Otherwise 0.
    pub(crate) full_bytes: u64,
    /// No shadow has changed after this revision. Not part of the state.
    pub(crate) changed_at: u64,
}

impl ShadowState {
    pub(crate) fn tombstones(&self, buckets: Buckets) -> u64 {
        self.tombstones.as_ref().map_or(0, |counts| indexes(buckets).map(|bucket| counts[bucket]).sum())
    }

    pub(crate) fn tombstones_mut(&mut self) -> &mut [u64; BUCKETS] {
        Arc::make_mut(self.tombstones.get_or_insert_with(|| Arc::new([0; BUCKETS])))
    }

    /// Takes over the numbers of tombstones in some buckets from another shard.
    pub(crate) fn add_buckets(&mut self, source: &Self, buckets: Buckets) {
        let counts = self.tombstones_mut();
        for bucket in indexes(buckets) {
            counts[bucket] = source.tombstones.as_ref().map_or(0, |theirs| theirs[bucket]);
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_runs(&self.tombstones.as_deref().unwrap_or(&[0; BUCKETS]).map(|count| [count]), out);
        let (db, cursor) = self.unrecorded.map_or((0, 0), |(db, cursor)| (u64::from(db) + 1, cursor));
        for field in [self.conflicts, db, cursor, self.full_bytes] {
            wire::put_u64(out, field);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>, revision: u64) -> Result<Self, Corrupt> {
        let tombstones = Some(Arc::new(read_runs(reader)?.map(|[count]| count)));
        let (conflicts, db, cursor) = (reader.u64()?, reader.u16()?, reader.u64()?);
        let unrecorded = db.checked_sub(1).map(|db| (db, cursor));
        Ok(Self { tombstones, conflicts, unrecorded, full_bytes: reader.u64()?, changed_at: revision })
    }
}
