//! Moves buckets from one shard, the *source*, to another, the *target*. This file has the source's side, and
//! `adoption.rs` the target's.
//!
//! | step | shard | the buckets are then |
//! |---|---|---|
//! | `Release` | source | *closing*: still served, but without new locks and without blocking calls that wait |
//! | none: the end of the first entry after which nothing holds them | source | *released*: owned by no shard |
//! | `Adopt` | target | owned by the target |
//! | `Drop` | source | deleted on the source |
//!
//! The leader of the meta group proposes `Release` and `Drop` (`cluster/src/resharding.rs`), and the source's leader
//! proposes `Adopt` (`shard/src/tenant/moves.rs`). The numbers of moves ascend within a tenant, so a shard ignores a
//! repeated step. If the source has become unsplittable while its buckets were closing, it forgets the move. The
//! catalog still has that move, so `Release` is proposed again once the cause has gone.
//!
//! The keys do not travel through a log. The source keeps them unchanged in hidden databases, and each replica of the
//! target takes their pointers, a [`Parcel`], from the source's replica in its process. So a move takes the same time
//! whatever the size of the values.
//!
//! Invariant: the source drops the keys only when no replica of the target can apply the adoption again.
//!
//! At a site, the *shadows*, which hold the keys' merge state, move in the same way, and the adoption has the cursors
//! (`docs/internals/sites.md`). The cursors stay valid, because the list of sites changes only while each bucket has an
//! owner, and because the target continues after the revision and the time of the source.

use std::mem::take;
use std::sync::Arc;

use crate::base::buckets::{Buckets, Obstacle, bucket_of};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::commands::{self, Reach};
use crate::keyspace::Keyspace;
use crate::keyspace::shards::bucket_keys::ShardClocks;
use crate::state::blocking::waiters::{self, Call};
use crate::state::db::{Expiries, Slots};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::layout::Move;
use crate::state::shards::parcel::{MovedKeys, Parcel};
use crate::state::view::View;
use crate::steps::Adoption;

const HAS_CHANGE_LOG: CmdError = CmdError::fixed("ERR its change log is on");
pub(super) const HAS_LINK: CmdError = CmdError::fixed("ERR it imports data or follows a source");
const LINK_LOADS: CmdError = CmdError::fixed("ERR it imports data, or needs a full copy of its source");
const IS_RECORDING: CmdError = CmdError::fixed("ERR its site is still recording its keys");
const HAS_OLD_RECORDS: CmdError =
    CmdError::fixed("ERR idempotency keys from before its last change of colocation rules have not expired yet");

impl View {
    /// A view with only the keys and records that this shard has released in a move, while it keeps them.
    pub fn released(&self, number: u64) -> Option<Self> {
        let outgoing = self.released_move(number)?;
        let (records, dbs) = self.released.split_last()?;

        Some(Self {
            dbs: dbs.to_vec(),
            records: records.clone(),
            events: self.events_in(outgoing.buckets),
            outgoing_shadows: self.outgoing_shadows.clone(),
            pin: self.pin.clone(),
            ..self.blank()
        })
    }

    /// What the target needs to adopt the buckets that this shard has released. `definitions` receives the outline.
    pub fn adoption<'a>(&self, own_group: u64, definitions: &'a mut Vec<u8>) -> Option<Adoption<'a>> {
        let Move { number, buckets, is_first, .. } = self.layout.released()?;

        // The outline is the state without its keys. A target without buckets needs its settings, users and scripts,
        // and any target needs the cursors of a site, the minimums of the revisions, and the marks of WATCH.
        let marks = self.watch_marks_in(buckets);
        let needs_outline =
            is_first || self.sites.is_some() || self.minimums.cover_any(buckets) || !marks.items.is_empty();
        *definitions = if needs_outline { self.encode_outline_with(marks, 0) } else { Vec::new() };

        Some(Adoption { number, from: own_group, buckets, clocks: ShardClocks::of(self).to_array(), definitions })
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
        self.has_active_link().then_some(HAS_LINK)
    }

    /// Whether a link loads data or follows a source. Exactly such a link forbids eviction.
    pub(super) fn has_active_link(&self) -> bool {
        !self.may_evict()
    }

    /// The move with this number, if the shard has released its buckets and still keeps their keys.
    fn released_move(&self, number: u64) -> Option<Move> {
        self.layout.released().filter(|outgoing| outgoing.number == number)
    }
}

impl Keyspace {
    /// The parcel of a move, without a visit of its keys. That works once; afterwards use [`Parcel::of`].
    pub fn take_parcel(&mut self, number: u64) -> Option<Parcel> {
        let state = &mut self.state;
        let outgoing = state.released_move(number)?;

        // The keys are shared with the parcel, but the indexes of their expiries go with it.
        let expiries = take(&mut state.released_due);
        if expiries.is_empty() {
            return None;
        }

        let kept = state.view.released.iter().chain(&state.view.outgoing_shadows);
        let databases = kept.cloned().zip(expiries).map(|(slots, due)| MovedKeys { slots, due }).collect();
        Some(Parcel { number, databases, events: state.events_in(outgoing.buckets) })
    }
}

impl KeyspaceState {
    /// Closes the buckets of a move, and releases them at once if nothing holds them. A step that is repeated, or that
    /// names buckets of another shard, changes nothing.
    pub(super) fn begin_release(&mut self, outgoing: Move, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        let is_new = outgoing.number > self.layout.moves && self.layout.outgoing.is_none();
        let owns_buckets = self.layout.buckets & outgoing.buckets == outgoing.buckets;
        if !is_new || !owns_buckets {
            out.ok();
            return Ok(());
        }

        if let Some(refusal) = self.why_unsplittable() {
            out.fail(&refusal);
            return Ok(());
        }

        self.revision += 1;
        self.layout.outgoing = Some(outgoing);
        self.dismiss_calls()?;
        self.release_if_free()?;
        out.ok();
        Ok(())
    }

    /// Ends the blocking calls that cannot wait in this shard any more. Their members propose them again.
    pub(super) fn dismiss_calls(&mut self) -> Result<(), Corrupt> {
        for item in self.waiters.all_calls() {
            let encoded = waiters::encoded(&item);
            let call = Call::read(&encoded)?;
            if self.may_keep_waiting(&call) {
                continue;
            }

            // The call has popped nothing, so the shard need not keep its outcome.
            let keeps_outcome = false;
            let mut reply = ReplyBuf::new(call.proto);
            Obstacle::Moved(self.layout.moves).put(&mut reply);
            self.served(&item, reply, keeps_outcome);
        }
        Ok(())
    }

    /// Whether the keys for which a call waits stay in this shard.
    fn may_keep_waiting(&self, call: &Call<'_>) -> bool {
        if call.notifies && self.obstacle_to_notifying(call).is_none() {
            return true;
        }

        let Ok((command, _)) = commands::lookup_full(&call.args) else { return false };
        let Reach::Slot(slot) = self.colocation.reach(command, &call.args) else { return false };
        let staying_buckets = self.layout.buckets & !self.layout.closing();
        bucket_of(slot) & staying_buckets != 0
    }

    /// Whether the group may yet put a popped element back into a slot for which `is_affected` holds. It does so if the
    /// member of a blocking call leaves before its client has the element.
    pub(super) fn holds_elements(&self, is_affected: impl Fn(u16) -> bool) -> Result<bool, Corrupt> {
        for key in self.waiters.outcomes.held() {
            let Some(outcome) = self.outcome(key)? else { continue };
            let call = Call::read(&outcome.call)?;
            if call.keys.iter().any(|position| is_affected(self.slot_of(call.args[*position]))) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Releases the closing buckets, unless a lock or a popped element still needs them. It runs after every entry.
    #[inline]
    pub(in crate::keyspace) fn release_if_free(&mut self) -> Result<(), Corrupt> {
        let Some(outgoing) = self.layout.outgoing.filter(|_| self.layout.closing() != 0) else { return Ok(()) };

        let is_locked = self.locks.whole.is_some() || self.locks.has_slots_in(outgoing.buckets);
        if is_locked || self.holds_elements(|slot| bucket_of(slot) & outgoing.buckets != 0)? {
            return Ok(());
        }

        // Either way the buckets stop closing, and units that have waited for that can go on.
        self.unlocks += 1;
        if self.why_unsplittable().is_some() {
            // A transaction that had its lock already has begun a link or a site, so the move is cancelled.
            self.layout.outgoing = None;
        } else {
            self.release(outgoing);
        }
        Ok(())
    }

    /// Gives up the buckets of a move, and keeps their keys in the hidden databases.
    fn release(&mut self, outgoing: Move) {
        debug_assert!(
            !self.keeps_released_keys(),
            "invariant: a shard drops the keys of one move before it releases others"
        );

        let taken = self.take_buckets(outgoing.buckets);
        let revision = self.revision;
        self.view.released.resize_with(taken.len(), Slots::default);
        self.released_due.clear();
        for (kept, MovedKeys { slots, due }) in self.view.released.iter_mut().zip(taken) {
            kept.put_buckets(slots, revision);
            self.released_due.push(due);
        }
        self.release_shadows(outgoing.buckets);
        self.layout.moves = outgoing.number;

        // A tenant's only shard has had no outbox so far.
        self.follow_change_log(revision);

        // Clients that track keys must forget them now: their member may learn of the target's changes later than of
        // this release.
        self.effects.database_changed(0);
    }

    fn keeps_released_keys(&self) -> bool {
        self.released.iter().chain(&self.outgoing_shadows).any(|kept| kept.len() > 0)
    }

    /// At a site: keeps the shadows of these buckets for the target, too.
    fn release_shadows(&mut self, buckets: Buckets) {
        // The peers send these keys to the target again.
        self.drop_parts(|chain, _| buckets >> chain.bucket & 1 == 1);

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

    /// Ends a move, and deletes the keys that the shard has kept for its target.
    pub(super) fn drop_released(&mut self, number: u64) {
        let Some(outgoing) = self.released_move(number) else { return };
        self.revision += 1;
        self.layout.outgoing = None;

        // The buckets may return, and this shard would have missed the keys that were created meanwhile.
        self.end_marks_in(outgoing.buckets);

        // The indexes of the expiries are gone if a parcel has taken them.
        let revision = self.revision;
        let mut expiries = take(&mut self.released_due).into_iter();
        for kept in self.view.released.iter_mut().chain(&mut self.view.outgoing_shadows) {
            let slots = kept.take_buckets(outgoing.buckets, revision);
            self.garbage.database(slots, expiries.next().unwrap_or_default());
        }
        let events = self.view.events.take_buckets(outgoing.buckets, revision);
        self.garbage.database(events, Expiries::default());
        debug_assert!(!self.keeps_released_keys(), "invariant: all released keys are in the buckets of their move");
    }
}
