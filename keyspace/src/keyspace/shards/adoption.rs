//! The target's side of a move (`moves.rs`): it adopts the buckets that the source has released.
//!
//! The entry has only an [`Adoption`]. Before a replica applies it, its member must offer it the [`Parcel`] with the
//! keys. A *vacant* shard, which has no buckets, takes no part in changes of the tenant's *definitions*: settings, the
//! link, colocation rules, users and scripts. So it gets the source's with its first buckets. The crate `shard` calls
//! them the *metadata*.

use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::{level, mutant};
use crate::keyspace::Keyspace;
use crate::keyspace::shards::bucket_keys::ShardClocks;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::minimums::Minimums;
use crate::state::scripts::cache::ScriptUse;
use crate::state::shards::layout::Layout;
use crate::state::shards::parcel::{MovedKeys, Parcel};
use crate::state::view::View;
use crate::steps::{Adoption, Step};
use crate::trie::Keyed;

const LACKS_PARCEL: Corrupt =
    Corrupt::Bytes { what: "move", why: "it needs the buckets that another shard has released" };

impl View {
    /// The first step of a further shard of this tenant, if the tenant can have one.
    pub fn founding(&self) -> Option<Step<'static>> {
        let may_have_shards = self.is_created() && self.level >= level::SHARDS;
        may_have_shards.then(|| Step::Found(self.databases(), self.hasher.seed(), self.level))
    }
}

impl Keyspace {
    /// A keyspace for a further shard. It owns nothing, even before its first entry.
    #[must_use]
    pub fn without_buckets(mut self) -> Self {
        self.state.layout = Layout::EMPTY;
        self
    }

    /// Provides the parcel for the adoption in the next entry.
    pub fn offer(&mut self, parcel: Parcel) {
        self.state.parcel = Some(parcel);
    }

    /// Whether an adoption needs a parcel that was not offered yet.
    pub fn needs_parcel(&self, number: u64) -> bool {
        let is_offered = self.state.parcel.as_ref().is_some_and(|parcel| parcel.number == number);
        number > self.layout.moves && !is_offered
    }
}

impl KeyspaceState {
    /// Whether an adoption has to be proposed again later.
    pub(super) fn delays(&self, adoption: &Adoption<'_>) -> bool {
        // The source may have run its own part of a transaction that has locked this whole shard. If this shard adopted
        // the buckets now, its part would run on their keys a second time.
        let is_locked = self.locks.whole.is_some();
        // Until this shard's time has gone back too, it would expire the keys early.
        let source_era = ShardClocks::from_array(adoption.clocks).time().era;
        let is_in_earlier_era = self.era < source_era && !self.layout.is_vacant();

        adoption.number > self.layout.moves && (is_locked || is_in_earlier_era)
    }

    /// Takes over the buckets of a move, unless the step is repeated.
    pub(super) fn adopt(&mut self, adoption: Adoption<'_>) -> Result<(), Corrupt> {
        if adoption.number <= self.layout.moves {
            return Ok(());
        }

        let visible_databases = self.dbs.len();
        let is_right = |parcel: &Parcel| parcel.number == adoption.number && parcel.fits(visible_databases);
        let Parcel { databases: mut keys_and_records, events, .. } =
            self.parcel.take().filter(is_right).ok_or(LACKS_PARCEL)?;
        let shadows = keys_and_records.split_off(visible_databases + 1);

        let was_vacant = self.layout.is_vacant();
        let source_clocks = ShardClocks::from_array(adoption.clocks);
        self.put_buckets(adoption.buckets, source_clocks, keys_and_records);
        debug_assert!(
            self.revision > source_clocks.revision,
            "invariant: the target of a move continues after the revision of its source"
        );
        if !mutant!(QueueLeftBehind) {
            self.view.events.put_buckets(events, self.view.revision);
        }
        self.layout.moves = adoption.number;
        self.unlocks += 1;

        // The source sends its outline, its state without keys, only if the target needs a part of it.
        if adoption.definitions.is_empty() {
            self.minimums.adopt(adoption.buckets, &Minimums::default());
            return Ok(());
        }
        let source = self.next_outline(adoption.definitions)?;
        if !mutant!(MinimumsLeftBehind) {
            self.minimums.adopt(adoption.buckets, &source.minimums);
        }

        if was_vacant {
            // The shard has missed all changes of the site since it lost its last bucket.
            self.drop_sites();
        }
        self.adopt_shadows(&source, adoption.buckets, shadows);

        // The primary shard always has the present definitions.
        let has_other_purpose =
            source.sites.is_some() || source.minimums.cover_any(adoption.buckets) || source.watch_marks() > 0;
        if !self.layout.is_home && (was_vacant || !has_other_purpose) {
            self.adopt_definitions(&source)?;
        }

        // The marks need the feature level, which may have come with the definitions.
        self.adopt_watch_marks(&source.watch_marks);
        Ok(())
    }

    /// At a site: takes over the shadows and the cursors of these buckets. `source` is the source's outline.
    fn adopt_shadows(&mut self, source: &View, buckets: Buckets, moved: Vec<MovedKeys>) {
        let Some(source_sites) = source.sites() else { return };
        let mut sites = self.sites().unwrap_or(source_sites).clone();
        sites.add_buckets(source_sites, buckets);
        self.set_sites(sites);

        let View { shadows, shadow_state, revision, .. } = &mut self.view;
        shadow_state.add_buckets(&source.shadow_state, buckets);
        shadow_state.changed_at = *revision;
        shadow_state.full_bytes = 0;
        if source.layout.is_vacant() {
            // The source no longer counts for the tenant's total.
            shadow_state.conflicts += source.shadow_state.conflicts;
        }

        for ((slots, due), new) in shadows.iter_mut().zip(&mut self.shadow_due).zip(moved) {
            slots.put_buckets(new.slots, *revision);
            due.put_buckets(new.due);
        }
    }

    /// Replaces the tenant's definitions with those of the source's outline.
    fn adopt_definitions(&mut self, source: &View) -> Result<(), Corrupt> {
        self.view.settings = source.settings.clone();
        self.view.link = source.link.clone();
        self.view.colocation = source.colocation.clone();
        self.raise_level(source.level);
        self.follow_change_log(0);

        self.copy_users(&source.users)?;
        self.adopt_scripts(source)
    }

    fn adopt_scripts(&mut self, source: &View) -> Result<(), Corrupt> {
        let own_keys: Vec<Vec<u8>> = self.scripts.iter().map(|(_, item)| item.key().to_vec()).collect();
        for key in &own_keys {
            drop(self.take_system_item(|view| &mut view.scripts, key));
        }

        // The scripts get new revisions, in the order of their old ones.
        let mut scripts: Vec<_> = source.scripts.iter().map(|(_, item)| item).collect();
        scripts.sort_by_key(|item| item.revision());
        for item in scripts {
            let value = item.as_str().map(|value| value.whole()).unwrap_or_default();
            self.put_system_item(|view| &mut view.scripts, item.key(), &value);
        }

        self.script_use = ScriptUse::of(&self.scripts)?;
        Ok(())
    }
}
