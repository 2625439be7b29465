//! The optional sections at the end of a view's header.
//!
//! The first byte of a section is its tag. Sections come in a fixed order, each at most once. The layout and the link
//! have flags in their tags; a new section takes the next free tag below those here.

use std::sync::Arc;

use crate::base::colocation::{self, Colocation};
use crate::base::error::Corrupt;
use crate::base::level::{self, Level};
use crate::base::wire::{self, Reader};
use crate::effects::ChangePosition;
use crate::state::db::Slots;
use crate::state::hidden::{OUTGOING_SHADOWS, SHADOWS};
use crate::state::link::{Link, STAGED};
use crate::state::minimums::Minimums;
use crate::state::shards::layout::{LAYOUT, Layout, RELEASED};
use crate::state::shards::outbox::Outbox;
use crate::state::shards::tallies::Tallies;
use crate::state::sites::peers::{ShadowState, Sites, put_ids, read_ids};
use crate::state::view::View;

const SITES: u8 = 0x7e;
const OUTGOING: u8 = 0x7d;
const OUTBOX: u8 = 0x7c;
const SITE_GAPS: u8 = 0x7a;
const HELD_PARTS: u8 = 0x79;
const EVENT_ITEMS: u8 = 0x77;
const WATCH_MARKS: u8 = 0x76;
const PEERS_WITH_PATHS: u8 = 0x75;

/// The sections in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Outbox,
    Colocation,
    Tallies,
    Minimums,
    EventItems,
    WatchMarks,
    Sites,
    SiteGaps,
    PeersWithPaths,
    HeldParts,
    OutgoingShadows,
    Layout,
    Link,
}

impl Section {
    fn of(tag: u8, level: Level) -> Option<Self> {
        let (section, since) = match tag {
            ..0x20 => (Self::Link, level::LINKS),
            OUTBOX => (Self::Outbox, level::OUTBOXES),
            SITES => (Self::Sites, level::SITES),
            SITE_GAPS => (Self::SiteGaps, level::SITES_V2),
            PEERS_WITH_PATHS => (Self::PeersWithPaths, level::DOCUMENT_PATHS),
            HELD_PARTS => (Self::HeldParts, level::WHOLE_KEYS),
            OUTGOING => (Self::OutgoingShadows, level::SITES),
            colocation::MARKER => (Self::Colocation, level::COLOCATION),
            Tallies::TAG => (Self::Tallies, level::SHARED_TRANSACTIONS),
            Minimums::TAG => (Self::Minimums, level::REVISIONS),
            EVENT_ITEMS => (Self::EventItems, level::EVENT_STREAMS),
            WATCH_MARKS => (Self::WatchMarks, level::EXACT_WATCHES),
            LAYOUT.. => (Self::Layout, level::SHARDS),
            _ => return None,
        };
        (level >= since).then_some(section)
    }
}

/// The numbers of items that a header announces.
#[derive(Default)]
pub(super) struct Expected {
    /// The number of each database, and that of its keys.
    pub(super) keys: Vec<(u16, u64)>,
    pub(super) link_items: u64,
    pub(super) lock_items: u64,
    pub(super) outbox_items: u64,
    pub(super) held_parts: u64,
    pub(super) event_items: u64,
    pub(super) watch_marks: u64,
}

impl Expected {
    /// Reads the numbers of keys in a family of databases, and returns that many empty ones.
    pub(super) fn family(&mut self, reader: &mut Reader<'_>, first: u16, count: usize) -> Result<Vec<Slots>, Corrupt> {
        for number in (first..=u16::MAX).take(count) {
            self.keys.push((number, reader.u64()?));
        }
        Ok(vec![Slots::default(); count])
    }
}

impl View {
    /// Appends the end of the change log and the sections; nothing if there are none of these.
    pub(super) fn put_sections(&self, out: &mut Vec<u8>) {
        let mut sections = Vec::new();
        let put_family = |family: &[Slots], count: usize, out: &mut Vec<u8>| {
            (0..count).for_each(|db| wire::put_u64(out, family.get(db).map_or(0, Slots::len)));
        };
        if let Some(outbox) = &self.outbox {
            sections.push(OUTBOX);
            outbox.put(&mut sections);
            wire::put_len(&mut sections, self.outbox_items.len());
        }
        self.colocation.put(&mut sections);
        self.tallies.put(&mut sections);
        self.minimums.put(&mut sections);
        if self.events.len() > 0 {
            sections.push(EVENT_ITEMS);
            wire::put_u64(&mut sections, self.events.len());
        }
        if self.watch_marks() > 0 {
            sections.push(WATCH_MARKS);
            wire::put_len(&mut sections, self.watch_marks());
        }
        if let Some(sites) = &self.sites {
            sections.push(SITES);
            sites.put(&mut sections);
            self.shadow_state.put(&mut sections);
            put_family(&self.shadows, self.dbs.len(), &mut sections);
            if sites.has_gaps() {
                sections.push(SITE_GAPS);
                sites.put_gaps(&mut sections);
            }
            if !sites.peers_with_paths.is_empty() {
                sections.push(PEERS_WITH_PATHS);
                put_ids(&sites.peers_with_paths, &mut sections);
            }
        }
        if !self.held.items.is_empty() {
            sections.push(HELD_PARTS);
            wire::put_len(&mut sections, self.held.items.len());
        }
        if self.outgoing_shadows.iter().any(|shadows| shadows.len() > 0) {
            sections.push(OUTGOING);
            put_family(&self.outgoing_shadows, self.dbs.len(), &mut sections);
        }
        if self.level >= level::SHARDS && (self.layout != Layout::default() || self.has_obstacles()) {
            self.layout.put(&mut sections);
            wire::put_len(&mut sections, self.lock_items.len());
            put_family(&self.released, self.layout.released().map_or(0, |_| self.dbs.len() + 1), &mut sections);
        }
        if let Some(link) = &self.link {
            link.put(&mut sections);
            wire::put_len(&mut sections, self.link_items.len());
            put_family(&self.staged, if link.is_loading { self.staged.len() } else { 0 }, &mut sections);
        }
        if !sections.is_empty() || self.change_position.id != 0 {
            let ChangePosition { id, index, offset, checksum } = self.change_position;
            [id, index, offset, checksum].into_iter().for_each(|field| wire::put_u64(out, field));
            out.extend_from_slice(&sections);
        }
    }

    /// The inverse of [`View::put_sections`]. It reads to the end.
    pub(super) fn read_sections(&mut self, reader: &mut Reader<'_>, expected: &mut Expected) -> Result<(), Corrupt> {
        if self.level < level::LINKS || reader.left() == 0 {
            return reader.end();
        }
        let (id, index, offset, checksum) = (reader.u64()?, reader.u64()?, reader.u64()?, reader.u64()?);
        self.change_position = ChangePosition { id, index, offset, checksum };
        let (databases, mut last) = (self.dbs.len(), None);
        while let Ok(tag) = reader.clone().u8() {
            last = Section::of(tag, self.level).filter(|section| Some(*section) > last);
            match last.ok_or(reader.corrupt("an unknown section, or one out of order"))? {
                Section::Outbox => {
                    reader.u8()?;
                    (self.outbox, expected.outbox_items) = (Some(Outbox::read(reader)?), reader.u64()?);
                }
                Section::Colocation => self.colocation = Colocation::read(reader)?,
                Section::Tallies => self.tallies = Tallies::read(reader)?,
                Section::Minimums => self.minimums = Minimums::read(reader)?,
                Section::EventItems => {
                    reader.u8()?;
                    expected.event_items = reader.u64()?;
                }
                Section::WatchMarks => {
                    reader.u8()?;
                    expected.watch_marks = reader.u64()?;
                }
                Section::Sites => {
                    reader.u8()?;
                    self.sites = Some(Sites::read(reader)?.into());
                    self.shadow_state = ShadowState::read(reader, self.revision)?;
                    self.shadows = expected.family(reader, SHADOWS, databases)?;
                }
                Section::SiteGaps => {
                    reader.u8()?;
                    let sites = self.sites.as_mut().ok_or(reader.corrupt("the gaps of no site"))?;
                    Arc::make_mut(sites).read_gaps(reader)?;
                }
                Section::PeersWithPaths => {
                    reader.u8()?;
                    let sites = self.sites.as_mut().ok_or(reader.corrupt("the peers of no site"))?;
                    Arc::make_mut(sites).peers_with_paths = read_ids(reader)?;
                }
                Section::HeldParts => {
                    reader.u8()?;
                    expected.held_parts = reader.u64()?;
                }
                Section::OutgoingShadows => {
                    reader.u8()?;
                    self.outgoing_shadows = expected.family(reader, OUTGOING_SHADOWS, databases)?;
                }
                Section::Layout => {
                    (self.layout, expected.lock_items) = (Layout::read(reader)?, reader.u64()?);
                    if let Some(sites) = &mut self.sites {
                        Arc::make_mut(sites).buckets = self.layout.buckets;
                    }
                    self.released =
                        expected.family(reader, RELEASED, self.layout.released().map_or(0, |_| databases + 1))?;
                }
                Section::Link => {
                    let link = Link::read(reader)?;
                    expected.link_items = reader.u64()?;
                    self.staged = expected.family(reader, STAGED, if link.is_loading { databases } else { 0 })?;
                    self.link = Some(link.into());
                }
            }
        }
        Ok(())
    }
}
