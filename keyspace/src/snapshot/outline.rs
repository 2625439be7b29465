//! The *outline* of a view: all that sessions look up themselves. It has the users, scripts and settings, and of the
//! databases only their totals. A member without a replica keeps one.

use crate::base::error::Corrupt;
use crate::base::level;
use crate::base::wire::{self, Reader};
use crate::state::db::{Slot, Slots};
use crate::state::events::rules::EventCounts;
use crate::state::view::View;
use crate::state::watch_marks::WatchMarks;

impl View {
    /// The outline. It is of no use for reads or checkpoints.
    #[must_use]
    pub fn outline(&self) -> Self {
        let dbs = self.dbs.iter().map(Slots::totals).collect();
        let mut outline = Self { dbs, outlined_events: Some(self.event_counts()), ..self.without_keys() };
        outline.other_bytes = self.stored_bytes() - outline.stored_bytes();
        outline
    }

    fn without_keys(&self) -> Self {
        Self {
            staged: vec![Slots::default(); self.staged.len()],
            scripts: self.scripts.clone(),
            user_items: self.user_items.clone(),
            users: self.users.clone(),
            link: self.link.clone(),
            sites: self.sites.clone(),
            shadows: vec![Slots::default(); self.shadows.len()],
            shadow_state: self.shadow_state.clone(),
            settings: self.settings.clone(),
            change_position: self.change_position,
            outbox: self.outbox,
            layout: self.layout,
            script_us: self.script_us,
            ..self.blank()
        }
    }

    /// Encodes the outline for a member that has the one of the revision `since`.
    pub fn encode_outline(&self, since: u64) -> Vec<u8> {
        self.encode_outline_with(WatchMarks::default(), since)
    }

    /// Like [`View::encode_outline`], with the marks that the target of a move needs.
    pub(crate) fn encode_outline_with(&self, watch_marks: WatchMarks, since: u64) -> Vec<u8> {
        let (mut out, mut sent) = (Vec::new(), Self { watch_marks, ..self.without_keys() });
        for slot in [&mut sent.scripts, &mut sent.user_items] {
            let is_known = !slot.is_empty() && slot.changed_at() <= since && since > 0;
            out.push(is_known.into());
            if is_known {
                *slot = Slot::default();
            }
        }
        wire::put_bytes(&mut out, &sent.pack(usize::MAX).unwrap_or_default());
        self.dbs.iter().for_each(|db| db.put_totals(&mut out));
        if self.level >= level::CEILING {
            wire::put_u64(&mut out, self.stored_bytes());
        }
        if self.level >= level::OUTLINED_DATA {
            wire::put_u64(&mut out, self.data_bytes());
        }
        for EventCounts { rule, waiting, dropped } in self.event_counts().iter() {
            [rule, waiting, dropped].into_iter().for_each(|field| wire::put_u64(&mut out, *field));
        }
        out
    }

    /// Decodes the outline that follows this one.
    ///
    /// # Errors
    /// If the bytes are not the output of [`View::encode_outline`].
    pub fn next_outline(&self, bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("outline", bytes);
        let (has_scripts, has_users) = (reader.u8()? != 0, reader.u8()? != 0);
        let (mut next, empty) = (Self::unpack(reader.bytes()?)?, Slots::default());
        for db in &mut next.dbs {
            *db = Slots::read_totals(&mut reader, &empty)?;
        }
        let stored_bytes = if reader.left() > 0 { reader.u64()? } else { next.footprint() };
        // Only the sum is known. It counts as keys, because all else would count as data that cannot move to flash.
        next.dbs[0].set_stored_bytes(stored_bytes);
        if reader.left() > 0 {
            next.dbs[0].set_occupied_bytes(reader.u64()?);
        }
        let read_counts = |reader: &mut Reader<'_>| {
            Ok(EventCounts { rule: reader.u64()?, waiting: reader.u64()?, dropped: reader.u64()? })
        };
        next.outlined_events = Some(reader.rest(read_counts)?.into());
        if has_scripts {
            next.scripts = self.scripts.clone();
        }
        if has_users {
            (next.user_items, next.users) = (self.user_items.clone(), self.users.clone());
        }
        Ok(next)
    }
}
