//! The engine's part in feeds: it records the effects of entries, and changes between its replica and a feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Release, Ordering::SeqCst};

use parking_lot::MutexGuard;
use quorate_common::memory::Room;
use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_keyspace::{CallOwner, Effect, Interests, View};
use quorate_raft::{MemberId, Signal};

use super::history::History;
use super::{Position, Summary, Update, is_urgent, share_of};
use crate::shard::engine::{Engine, OldState};

impl Engine {
    /// Whether this member's clients rely on a feed. Then they must not read this member's keys.
    #[inline]
    pub fn is_fed(&self) -> bool {
        self.feed.is_fed.load(SeqCst)
    }

    /// Whether this member knows the group's state, from its replica or from a feed.
    pub fn is_informed(&self) -> bool {
        !self.is_fed() || self.feed.summary.read().is_some()
    }

    /// Like [`Engine::with`], for all that an [outline](View::outline) has. It also works while this member is fed.
    pub fn known<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        if self.is_fed()
            && let Some(summary) = &*self.feed.summary.read()
        {
            return look(&summary.outline);
        }
        self.with(look)
    }

    /// The member that has logged the entry whose effects are reported now. A feed does not name it, so its leader
    /// stands in.
    pub(in crate::shard) fn author(&self) -> MemberId {
        if self.is_fed() { self.feed.leader.load(SeqCst) } else { self.applying().leader() }
    }

    /// Call this after the effects of a move. It invalidates all cached values, but unlike a flush, only in its source.
    pub(in crate::shard) fn report_move(&self) {
        self.hub.get().inspect(|hub| hub.end_flush());
    }

    /// This member's epoch in the group's state, if that is known now.
    pub(crate) fn own_epoch(&self) -> Option<CallOwner> {
        if let Some(summary) = &*self.feed.summary.read() {
            return summary.owner;
        }
        self.call_owners()?.into_iter().find(|owner| self.calls.owner() == Some(owner.id))
    }

    /// The revision of the known state, and the id of this member's last report of its subscribers in it.
    pub(crate) fn subscriber_report(&self, me: MemberId) -> (u64, u64) {
        if let Some(summary) = &*self.feed.summary.read() {
            return (summary.outline.revision(), summary.subscriber_report);
        }
        self.with(|view| (view.revision(), view.last_subscriber_report(me)))
    }

    /// Sets what the replica collects for other members, from the next entry on.
    pub(crate) fn collect(&self, interests: Interests) {
        self.feed.collected.store(interests.bits(), SeqCst);
    }

    /// What the replica collects for other members. A history has messages and events even if nobody has asked for
    /// them: a replica that has just started does not know the subscribers yet, and a feed would not notice the gap.
    pub(in crate::shard) fn collected(&self) -> Interests {
        let asked = Interests::from_bits(self.feed.collected.load(SeqCst));
        // Any entry may meet a damaged block on another member, which then needs a feed from that entry on.
        let asked = if self.uses_flash() && !self.is_fed() { asked.and(Interests::ALL_OWNERS) } else { asked };
        let hub = self.hub.get().filter(|_| asked.meets(Interests::ALL_OWNERS));
        hub.map_or(asked, |hub| asked.and(hub.possible_subscriptions()))
    }

    /// The replica's history. `applied` returns its last applied entry, which need not have reached the engine.
    pub(crate) fn history(&self, applied: impl FnOnce() -> Option<u64>) -> MutexGuard<'_, History> {
        let mut history = self.feed.history.lock();
        // A damaged replica passes over entries.
        let applied = applied().filter(|_| !self.integrity().is_damaged());
        history.last.index = history.last.index.max(applied.unwrap_or(0));
        history
    }

    pub(crate) fn urgent_records(&self) -> &Signal {
        &self.feed.urgent
    }

    /// Call this before a wait for a revision, because a feed sends only urgent effects at once.
    pub fn ask_for(&self, revision: u64) {
        if self.feed.demanded.fetch_max(revision, SeqCst) < revision && self.is_fed() {
            self.feed.demand.notify();
        }
    }

    /// A revision that was [asked for](Engine::ask_for), and that this member lacks.
    pub(crate) fn demanded(&self) -> Option<u64> {
        Some(self.feed.demanded.load(SeqCst)).filter(|revision| *revision > self.applied())
    }

    pub(crate) fn demand(&self) -> &Signal {
        &self.feed.demand
    }

    /// How far the feed has got.
    pub(crate) fn fed_up_to(&self) -> Option<Position> {
        *self.feed.position.lock()
    }

    /// Makes a new engine wait for a feed, or for [`Engine::return_to_replica`].
    pub(crate) fn begin_fed(&self, me: MemberId) {
        self.feed.me.store(me, SeqCst);
        self.feed.is_fed.store(true, SeqCst);
    }

    /// Continues with a feed until the replica's state is replaced. Call it before that state is freed.
    pub(in crate::shard) fn begin_vacancy(&self) {
        #[cfg(madsim)]
        if quorate_storage::mutants::on(quorate_storage::mutants::Mutant::VacantReplicaServes) {
            return;
        }
        let position = self.feed.position.lock();
        self.feed.is_vacant.store(true, SeqCst);
        drop(position);

        self.leave_replica();
        self.reconfigured.notify();
    }

    /// Whether the replica has freed its state for a snapshot.
    pub(in crate::shard) fn is_vacant(&self) -> bool {
        self.feed.is_vacant.load(SeqCst)
    }

    /// Continues with a feed, where the replica is now.
    pub(crate) fn leave_replica(&self) {
        let mut position = self.feed.position.lock();
        if self.is_fed() {
            return;
        }
        let me = self.feed.me.load(SeqCst);
        self.feed.follower.confirmed.store(self.interests().bits(), SeqCst);
        *position = Some(self.feed.history.lock().last);
        let (owner, subscriber_report) = (self.own_epoch(), self.subscriber_report(me).1);
        let summary = Summary::new(self.with(View::outline), owner, subscriber_report, &self.memory);
        self.adopt_room(&summary);
        *self.feed.summary.write() = Some(summary);
        self.feed.is_fed.store(true, SeqCst);
        // The outline may include an entry that the replica has not reported yet.
        self.share_settings(false);
    }

    /// Lets a summary decide whether this member's clients may call commands that need memory.
    fn adopt_room(&self, summary: &Summary) {
        // Only the text of the error depends on the indexes and on the limit.
        if summary.room == Room::UsedUp {
            self.memory.note_fed_indexes(!summary.outline.definitions().is_empty());
            self.memory.note_fed_limit(summary.limit);
        }
        self.memory.set_fed_room(Some(summary.room));
    }

    /// Continues with the replica, if its history has all entries after the feed's position. Returns whether it did.
    pub(crate) fn return_to_replica(&self, applied: impl FnOnce() -> Option<u64>) -> bool {
        let (mut position, wanted) = (self.feed.position.lock(), self.interests());
        if !self.is_fed() {
            return true;
        }
        if self.is_vacant() {
            return false;
        }
        let history = self.history(applied);
        let last = history.last;
        match *position {
            Some(from) => {
                let is_caught_up = last.index >= from.index && last.revision >= self.known(View::revision);
                let Some(records) = history.after(from.index).filter(|_| is_caught_up) else { return false };
                let lacks_changes = !history.has_changes_after(from.index);
                drop(history);
                let owner = self.calls.owner().unwrap_or_default();
                let entries =
                    records.iter().map(|record| (record.at.revision, share_of(&record.effects, owner, wanted)));
                self.deliver(entries.collect(), lacks_changes);
            }
            None => {
                drop(history);
                self.hub.get().inspect(|hub| hub.everything_changed());
            }
        }
        (*position, *self.feed.summary.write()) = (None, None);
        self.feed.is_fed.store(false, SeqCst);
        self.feed.has_returned.store(true, SeqCst);
        self.memory.set_fed_room(None);
        self.with(|view| {
            self.note_link(view);
            self.note_size(view);
        });
        self.share_settings(true);
        self.reached(last.revision);
        self.reconfigured.notify();
        true
    }

    /// Whether the member has returned to its replica since the last call. The caller holds the [`Source`].
    #[inline]
    pub(in crate::shard) fn take_return_from_feed(&self) -> bool {
        self.feed.has_returned.load(SeqCst) && self.feed.has_returned.swap(false, SeqCst)
    }

    /// Processes an update that follows the position `from`, unless the source has changed meanwhile.
    pub(crate) fn update(&self, from: Option<Position>, update: Update) {
        let Update { to, summary, entries, lacks_changes, restart } = update;
        let mut position = self.feed.position.lock();
        if !self.is_fed() || *position != from {
            return;
        }
        let has_moved = self.known(|view| view.layout().moves) != summary.outline.layout().moves;
        let definitions = |view: &View| (view.settings().clone(), view.users().version, view.colocation().version());
        let is_older = |known: &Summary| known.outline.revision() > summary.outline.revision();
        if !self.feed.summary.read().as_ref().is_some_and(is_older) {
            let redefines = from.is_none() || self.known(definitions) != definitions(&summary.outline);
            let skips_users = from.is_none() || summary.outline.users().version > self.known(definitions).1 + 1;
            self.observe_time(&summary.outline);
            self.note_moves(summary.outline.layout().moves);
            self.note_colocation(summary.outline.colocation());
            self.note_size(&summary.outline);
            self.level.fetch_max(summary.outline.level(), SeqCst);
            self.note_origin(&summary.outline);
            self.adopt_room(&summary);
            let site = |view: &View| view.sites().map(|sites| (sites.own(), sites.credentials()));
            let has_other_site = self.known(site) != site(&summary.outline);
            *self.feed.summary.write() = Some(summary);
            if has_other_site {
                self.reconfigured.notify();
            }
            if redefines {
                self.share_settings(skips_users || restart.is_some());
            }
        }
        if let Some(report) = &restart {
            self.calls.skipped(report, KEPT_OUTCOMES);
        }
        self.deliver(entries, lacks_changes || restart.is_some());
        if has_moved {
            self.report_move();
        }
        *position = Some(to);
        self.reached(to.revision);
    }

    fn deliver(&self, entries: Vec<(u64, Vec<Effect>)>, lacks_changes: bool) {
        if let Some(hub) = self.hub.get().filter(|hub| lacks_changes && hub.has_caches()) {
            hub.everything_changed();
        }
        for (revision, effects) in entries {
            for effect in &effects {
                if let Effect::Reply { number, reply } = effect
                    && reply.is_empty()
                {
                    self.calls.lose_reply(*number);
                }
            }
            self.raise_floor(revision);
            self.notify_listeners(&effects, Interests::CHANGES, revision, OldState::Shown);
        }
    }

    /// The listeners have got all effects up to a revision.
    fn reached(&self, revision: u64) {
        self.skip_to(revision);
        self.applied.store(revision, Release);
        self.progress.notify();
    }

    pub(crate) fn interests(&self) -> Interests {
        self.hub.get().map_or(Interests::NONE, |hub| hub.interests())
    }

    /// Records an entry's effects. Unless this member is fed, the caller then hands them to its listeners.
    pub(in crate::shard) fn record(
        &self,
        at: Position,
        collected: Interests,
        effects: &[Effect],
        redefines: bool,
    ) -> Source<'_> {
        let position = self.feed.position.lock();
        let mut history = self.feed.history.lock();
        history.add(at, collected, effects, redefines);
        if collected.meets(Interests::ALL_OWNERS) && (redefines || history.has_grown() || effects.iter().any(is_urgent))
        {
            self.feed.urgent.notify();
        }
        position
    }

    /// Begins the history anew, after the replica's state was replaced.
    pub(in crate::shard) fn restart_history(&self, at: Position) -> Source<'_> {
        let position = self.feed.position.lock();
        self.feed.is_vacant.store(false, SeqCst);
        self.feed.history.lock().restart(at);
        self.feed.urgent.notify();
        position
    }

    /// Shares the limit for the histories of a process.
    #[must_use]
    pub(crate) fn sharing_history_limit(self, process_bytes: Arc<AtomicUsize>) -> Self {
        self.feed.history.lock().share_limit(process_bytes, self.memory.local.headroom().clone());
        self
    }
}

/// While this exists, the source of effects does not change.
pub(in crate::shard) type Source<'a> = MutexGuard<'a, Option<Position>>;
