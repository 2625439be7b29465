//! Moves buckets between two shards in three steps: the source releases them, the target adopts them, and the source
//! drops them.
//!
//! The keys do not travel through a log. The source keeps them unchanged in hidden databases, and each replica of the
//! target takes their pointers from the source's replica in its process. So a move takes the same time whatever the
//! size of the values.
//! Invariant: the source drops them only when no replica of the target can apply the adoption again.
//!
//! At a site, the shadows move in the same way, and the adoption has the cursors. They stay valid, because the list of
//! sites changes only while each bucket has an owner, and because the target continues after the revision and the time
//! of the source.

use std::mem::take;
use std::sync::Arc;

use crate::base::buckets::{Buckets, Obstacle, bucket_of};
use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::base::{level, mutant};
use crate::commands::{self, Reach};
use crate::keyspace::Keyspace;
use crate::state::blocking::waiters::{self, Call};
use crate::state::db::{Expiries, Slots};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::cache::ScriptUse;
use crate::state::shards::layout::{Layout, Move};
use crate::state::view::View;
use crate::steps::{Adoption, Step};
use crate::trie::Keyed;

const HAS_CHANGE_LOG: CmdError = CmdError::fixed("ERR its change log is on");
pub(super) const HAS_LINK: CmdError = CmdError::fixed("ERR it imports data or follows a source");
const LINK_LOADS: CmdError = CmdError::fixed("ERR it imports data, or needs a full copy of its source");
const IS_RECORDING: CmdError = CmdError::fixed("ERR its site is still recording its keys");
const HAS_OLD_RECORDS: CmdError =
    CmdError::fixed("ERR idempotency keys from before its last change of colocation rules have not expired yet");

/// The keys and records of the buckets of a move, ready for the target.
pub struct Parcel {
    number: u64,
    /// One for each database, one for the records, and perhaps one for each shadow.
    parts: Vec<(Slots, Expiries)>,
}

impl Parcel {
    /// The parcel with the keys of a view ([`View::released`]). Visits all of them to index their expiries.
    pub fn of(number: u64, view: &View) -> Self {
        let indexed = |mut slots: Slots| {
            let due = Expiries::of(&mut slots);
            (slots, due)
        };
        let all = view.dbs.iter().chain([&view.records]).chain(&view.outgoing_shadows);
        Self { number, parts: all.cloned().map(indexed).collect() }
    }
}

impl View {
    /// A view with only the keys and records that this shard has released in a move, while it keeps them.
    pub fn released(&self, number: u64) -> Option<Self> {
        self.layout.released().filter(|outgoing| outgoing.number == number)?;
        let (records, dbs) = self.released.split_last()?;
        let (outgoing_shadows, pin) = (self.outgoing_shadows.clone(), self.pin.clone());
        Some(Self { dbs: dbs.to_vec(), records: records.clone(), outgoing_shadows, pin, ..self.blank() })
    }

    /// What the target needs to adopt the buckets that this shard has released. `definitions` receives the outline.
    pub fn adoption<'a>(&self, own_group: u64, definitions: &'a mut Vec<u8>) -> Option<Adoption<'a>> {
        let Move { number, buckets, is_first, .. } = self.layout.released()?;
        *definitions = if is_first || self.sites.is_some() { self.encode_outline(0) } else { Vec::new() };
        let clocks = [self.revision, self.now_ms, self.script_us];
        Some(Adoption { number, from: own_group, buckets, clocks, definitions })
    }

    /// The first step of a further shard of this tenant, if that can have one.
    pub fn founding(&self) -> Option<Step<'static>> {
        (self.is_created() && self.level >= level::SHARDS)
            .then(|| Step::Found(self.databases(), self.hasher.seed(), self.level))
    }

    /// Why this shard releases no buckets now.
    pub fn why_unsplittable(&self) -> Option<CmdError> {
        if self.settings.get(Setting::ChangeLog) != 0 && self.level < level::OUTBOXES {
            return Some(HAS_CHANGE_LOG);
        }
        if self.shadow_state.unrecorded.is_some() {
            return Some(IS_RECORDING);
        }
        if self.now_ms < self.colocation.old_records_until_ms() {
            return Some(HAS_OLD_RECORDS);
        }
        if self.level >= level::ROUTED_LINKS {
            return self.link_keeps_buckets().then_some(LINK_LOADS);
        }
        (!self.may_evict()).then_some(HAS_LINK)
    }
}

impl Keyspace {
    /// A keyspace for a further shard. It owns nothing, even before its first entry.
    #[must_use]
    pub fn without_buckets(mut self) -> Self {
        self.state.layout = Layout::EMPTY;
        self
    }

    /// The parcel of a move, without a visit of its keys. That works once; afterwards use [`Parcel::of`].
    pub fn take_parcel(&mut self, number: u64) -> Option<Parcel> {
        let state = &mut self.state;
        state.layout.released().filter(|outgoing| outgoing.number == number && !state.released_due.is_empty())?;
        let all = state.view.released.iter().chain(&state.view.outgoing_shadows);
        let parts = all.cloned().zip(take(&mut state.released_due)).collect();
        Some(Parcel { number, parts })
    }

    /// Provides the parcel for the adoption in the next entry.
    pub fn offer(&mut self, parcel: Parcel) {
        self.state.parcel = Some((parcel.number, parcel.parts));
    }

    /// Whether an adoption needs a parcel that was not offered yet.
    pub fn needs_parcel(&self, number: u64) -> bool {
        number > self.layout.moves && self.state.parcel.as_ref().is_none_or(|(offered, _)| *offered != number)
    }

    /// Makes the state of a tenant with one shard from views of all its groups, the first group first. They must have
    /// been taken under one lock of all buckets. Visits all keys.
    ///
    /// # Errors
    /// Unless each bucket is in exactly one view.
    pub fn join(views: &[View]) -> Result<View, Corrupt> {
        let incomplete = Corrupt::Bytes { what: "backup", why: "the shards of a tenant do not fit together" };
        let home = views.first().filter(|home| home.layout.is_home).ok_or(incomplete)?;
        let mut joined = KeyspaceState::detached_from_shards(home);
        for view in &views[1..] {
            let is_alike = (view.hasher.seed(), view.databases()) == (home.hasher.seed(), home.databases())
                && (view.layout.buckets == 0 || view.colocation == home.colocation);
            if !is_alike || view.layout.buckets & joined.layout.buckets != 0 {
                return Err(incomplete);
            }
            let mut shard = KeyspaceState::of(view);
            // Elements that were popped for clients who do not have them yet go back.
            for owner in shard.waiters.owners().collect::<Vec<_>>() {
                shard.run_close(owner.id, owner.epoch)?;
            }
            let parts = shard.take_buckets(view.layout.buckets);
            joined.put_buckets(view.layout.buckets, [shard.revision, shard.now_ms, shard.script_us], parts);
        }
        if joined.layout.is_sharded() {
            return Err(incomplete);
        }
        Ok(joined.into_only_shard(home))
    }

    /// Makes the state of a tenant that has only the keys of this one shard. Visits all keys.
    #[doc(hidden)]
    #[must_use]
    pub fn alone(shard: &View) -> View {
        KeyspaceState::detached_from_shards(shard).into_only_shard(shard)
    }
}

impl KeyspaceState {
    /// The state of a shard without what it holds for other shards.
    fn detached_from_shards(shard: &View) -> Self {
        let mut state = Self::of(shard);
        state.drop_foreign_keys();
        state.tallies = Default::default();
        state.close_outbox();
        state
    }

    /// Lets this state own all buckets. `origin` is the shard from which it began.
    fn into_only_shard(mut self, origin: &View) -> View {
        if origin.layout.is_sharded() {
            self.drop_sites();
        }
        View {
            layout: Default::default(),
            released: Default::default(),
            outgoing_shadows: Default::default(),
            lock_items: Default::default(),
            locks: Default::default(),
            ..self.view
        }
    }

    pub(super) fn release(&mut self, outgoing: Move, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        let is_new = outgoing.number > self.layout.moves && self.layout.outgoing.is_none();
        if is_new && self.layout.buckets & outgoing.buckets == outgoing.buckets {
            if let Some(refusal) = self.why_unsplittable() {
                out.fail(&refusal);
                return Ok(());
            }
            self.revision += 1;
            self.layout.outgoing = Some(outgoing);
            self.dismiss_calls()?;
            self.release_if_free()?;
        }
        out.ok();
        Ok(())
    }

    /// Ends the waiting calls that cannot stay. Their members propose them again.
    pub(super) fn dismiss_calls(&mut self) -> Result<(), Corrupt> {
        for item in self.waiters.all_calls() {
            let bytes = waiters::encoded(&item);
            let call = Call::read(&bytes)?;
            if call.notifies && self.obstacle_to_notifying(&call).is_none() {
                continue;
            }
            let reach = commands::lookup_full(&call.args)
                .map_or(Reach::Nothing, |(row, _)| self.colocation.reach(row, &call.args));
            if !matches!(reach, Reach::Slot(slot) if bucket_of(slot) & self.layout.buckets & !self.layout.closing() != 0)
            {
                let mut reply = ReplyBuf::new(call.proto);
                Obstacle::Moved(self.layout.moves).put(&mut reply);
                self.served(&item, reply, false);
            }
        }
        Ok(())
    }

    /// Whether the group may yet put a popped element back into a slot for which `is_affected` holds.
    pub(super) fn holds_elements(&self, is_affected: impl Fn(u16) -> bool) -> Result<bool, Corrupt> {
        for key in self.waiters.outcomes.held() {
            let Some(outcome) = self.outcome(key)? else { continue };
            let call = Call::read(&outcome.call)?;
            if call.keys.iter().any(|at| is_affected(self.slot_of(call.args[*at]))) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Releases the closing buckets, unless something still needs them.
    #[inline]
    pub(in crate::keyspace) fn release_if_free(&mut self) -> Result<(), Corrupt> {
        let Some(outgoing) = self.layout.outgoing.filter(|_| self.layout.closing() != 0) else { return Ok(()) };
        let is_locked = self.locks.whole.is_some() || self.locks.has_slots_in(outgoing.buckets);
        if is_locked || self.holds_elements(|slot| bucket_of(slot) & outgoing.buckets != 0)? {
            return Ok(());
        }
        self.unlocks += 1;
        if self.why_unsplittable().is_some() {
            // A transaction that had its lock already has begun a link or a site.
            self.layout.outgoing = None;
            return Ok(());
        }

        debug_assert!(
            !self.keeps_released_keys(),
            "invariant: a shard drops the keys of one move before it releases others"
        );
        let parts = self.take_buckets(outgoing.buckets);
        let revision = self.revision;
        self.view.released.resize_with(parts.len(), Slots::default);
        self.released_due.clear();
        for (kept, (slots, due)) in self.view.released.iter_mut().zip(parts) {
            kept.put_buckets(slots, revision);
            self.released_due.push(due);
        }
        self.release_shadows(outgoing.buckets);
        self.layout.moves = outgoing.number;
        self.follow_change_log(revision);
        // A member may learn of the target's changes later than of this.
        self.effects.database_changed(0);
        Ok(())
    }

    fn keeps_released_keys(&self) -> bool {
        self.released.iter().chain(&self.outgoing_shadows).any(|kept| kept.len() > 0)
    }

    fn release_shadows(&mut self, buckets: Buckets) {
        let View { sites: Some(sites), shadows, outgoing_shadows, shadow_state, revision, .. } = &mut self.view else {
            return;
        };
        Arc::make_mut(sites).buckets &= !buckets;
        shadow_state.full_bytes = 0;
        outgoing_shadows.resize_with(shadows.len(), Slots::default);
        for ((slots, due), kept) in shadows.iter_mut().zip(&mut self.shadow_due).zip(outgoing_shadows) {
            kept.put_buckets(slots.take_buckets(buckets, *revision), *revision);
            self.released_due.push(due.take_buckets(buckets));
        }
    }

    /// `source` is the outline of the shard that has released the buckets.
    fn adopt_shadows(&mut self, source: &View, buckets: Buckets, parts: Vec<(Slots, Expiries)>) {
        let Some(theirs) = source.sites() else { return };
        let mut sites = self.sites().unwrap_or(theirs).clone();
        sites.add_buckets(theirs, buckets);
        self.set_sites(sites);
        let View { shadows, shadow_state, revision, .. } = &mut self.view;
        shadow_state.add_buckets(&source.shadow_state, buckets);
        (shadow_state.changed_at, shadow_state.full_bytes) = (*revision, 0);
        if source.layout.buckets == 0 && !source.layout.is_home {
            // The source no longer counts for the tenant's total.
            shadow_state.conflicts += source.shadow_state.conflicts;
        }
        for ((slots, due), (new_slots, new_due)) in shadows.iter_mut().zip(&mut self.shadow_due).zip(parts) {
            slots.put_buckets(new_slots, *revision);
            due.put_buckets(new_due);
        }
    }

    fn take_buckets(&mut self, buckets: Buckets) -> Vec<(Slots, Expiries)> {
        debug_assert!(
            buckets & !self.layout.buckets == 0,
            "invariant: a shard releases only buckets that it owns ({buckets:#x} of {:#x})",
            self.layout.buckets
        );

        self.revision += 1;
        self.layout.buckets &= !buckets;
        let View { dbs, records, revision, hasher, .. } = &mut self.view;
        let all = dbs.iter_mut().chain([records]).zip(self.due.iter_mut().chain([&mut self.record_index.due]));
        let parts: Vec<_> =
            all.map(|(slots, due)| (slots.take_buckets(buckets, *revision), due.take_buckets(buckets))).collect();
        for (slot, record) in parts.last().iter().flat_map(|(records, _)| records.with_slots()) {
            self.record_index.remove(hasher, slot, record);
        }
        parts
    }

    /// Deletes the keys in buckets of other shards ([`level::ONLY_OWN_KEYS`]). After their owner has deleted them, a
    /// move or a transaction with remote reads would bring them back.
    pub(in crate::keyspace) fn drop_foreign_keys(&mut self) {
        let filled = self.dbs.iter().fold(0, |all, slots| all | slots.filled_buckets());
        let foreign = filled & !self.layout.buckets;
        if foreign == 0 {
            return;
        }
        self.revision += 1;
        let revision = self.revision;
        for (slots, due) in self.view.dbs.iter_mut().zip(&mut self.due) {
            self.garbage.database(slots.take_buckets(foreign, revision), due.take_buckets(foreign));
        }
    }

    fn put_buckets(
        &mut self,
        buckets: Buckets,
        [revision, now_ms, script_us]: [u64; 3],
        parts: Vec<(Slots, Expiries)>,
    ) {
        let view = &mut self.view;
        view.revision = view.revision.max(if mutant!(RevisionKeptInMove) { 0 } else { revision }) + 1;
        (view.now_ms, view.script_us) = (view.now_ms.max(now_ms), view.script_us.max(script_us));
        view.layout.buckets |= buckets;
        for (slot, record) in parts.last().iter().flat_map(|(records, _)| records.with_slots()) {
            self.record_index.add(&view.hasher, slot, record);
        }
        let all = view.dbs.iter_mut().chain([&mut view.records]);
        let all = all.zip(self.due.iter_mut().chain([&mut self.record_index.due]));
        for ((slots, due), (new_slots, new_due)) in all.zip(parts) {
            let filled = new_slots.filled_buckets();
            slots.put_buckets(new_slots, view.revision);
            debug_assert!(
                slots.has_floor(filled, view.revision),
                "invariant: adopted keys count as changed, so the next checkpoint has them"
            );
            due.put_buckets(new_due);
        }
    }

    pub(super) fn adopt(&mut self, adoption: Adoption<'_>) -> Result<(), Corrupt> {
        if adoption.number <= self.layout.moves {
            return Ok(());
        }
        let missing = Corrupt::Bytes { what: "move", why: "it needs the buckets that another shard has released" };
        let databases = self.dbs.len();
        let fits = |(number, parts): &(u64, Vec<_>)| {
            *number == adoption.number && [databases + 1, 2 * databases + 1].contains(&parts.len())
        };
        let (_, mut parts) = self.parcel.take().filter(fits).ok_or(missing)?;
        let (shadows, is_new) = (parts.split_off(databases + 1), self.layout.buckets == 0 && !self.layout.is_home);
        self.put_buckets(adoption.buckets, adoption.clocks, parts);
        let [source_revision, source_ms, _] = adoption.clocks;
        debug_assert!(
            self.revision > source_revision && self.now_ms >= source_ms,
            "invariant: the target of a move continues after the revision and the time of its source"
        );

        self.layout.moves = adoption.number;
        self.unlocks += 1;
        if adoption.definitions.is_empty() {
            return Ok(());
        }
        let source = self.next_outline(adoption.definitions)?;
        if is_new {
            // It has missed all changes of the site since it lost its last bucket.
            self.drop_sites();
        }
        self.adopt_shadows(&source, adoption.buckets, shadows);
        if self.layout.is_home || !is_new && source.sites.is_some() {
            return Ok(());
        }
        (self.view.settings, self.view.link) = (source.settings.clone(), source.link.clone());
        self.view.colocation = source.colocation.clone();
        self.raise_level(source.level);
        self.follow_change_log(0);
        self.copy_users(&source.users)?;
        let old: Vec<Vec<u8>> = self.scripts.iter().map(|(_, item)| item.key().to_vec()).collect();
        old.iter().for_each(|key| drop(self.take_system_item(|view| &mut view.scripts, key)));
        let mut scripts: Vec<_> = source.scripts.iter().map(|(_, item)| item).collect();
        scripts.sort_by_key(|item| item.revision());
        for item in scripts {
            let value = item.as_str().map(|value| value.whole()).unwrap_or_default();
            self.put_system_item(|view| &mut view.scripts, item.key(), &value);
        }
        self.script_use = ScriptUse::of(&self.scripts)?;
        Ok(())
    }

    pub(super) fn drop_released(&mut self, number: u64) {
        let Some(outgoing) = self.layout.released().filter(|outgoing| outgoing.number == number) else { return };
        self.revision += 1;
        self.layout.outgoing = None;
        let (revision, mut due) = (self.revision, take(&mut self.released_due).into_iter());
        for kept in self.view.released.iter_mut().chain(&mut self.view.outgoing_shadows) {
            self.garbage.database(kept.take_buckets(outgoing.buckets, revision), due.next().unwrap_or_default());
        }
        debug_assert!(!self.keeps_released_keys(), "invariant: all released keys are in the buckets of their move");
    }
}
