//! Passes the *effects* of an applied entry on to their listeners. Effects are what clients learn of an entry besides
//! its replies: invalidations, keyspace events, messages, the outcomes of blocking calls, and the commands that scripts
//! have called.
//!
//! The listeners on this member get the effects from one source at a time: from the replica, or from the leader's feed
//! while the member is *fed* (`feed/`). The replica also records its effects, to feed other members.
//!
//! Invariant: listeners get the effects once reads see the entry, and before any reply to it leaves.

use std::sync::atomic::Ordering;

use quorate_keyspace::{Applied, ApplyOptions, Effect, Interests};

use super::Engine;
use super::entry_changes::{Changed, OldState};
use crate::shard::feed::share_of;

impl Engine {
    /// Announces an entry that was applied with these options. `wanted_here` are the effects that this member's
    /// listeners want.
    pub(super) fn announce(
        &self,
        applied: &Applied,
        changed: &Changed,
        wanted_here: Interests,
        options: ApplyOptions<'_>,
        old_state: OldState,
    ) {
        // Fed members keep a copy of the settings and of the shard's buckets, which such an entry outdates.
        let redefines_shard = changed.has_new_settings || changed.moves.is_some();

        // `record` keeps the effects for feeds, and returns a guard. While that exists, the member cannot switch
        // between its replica and a feed. So no effect is lost or arrives twice.
        let source = self.record(changed.position, options.effects, &applied.effects, redefines_shard);
        if !self.is_fed() {
            if changed.has_new_settings {
                // The process adopts the replicated settings and users. `false` says that they come from no snapshot.
                self.share_settings(false);
            }

            // While the member was fed, its reads went to the leader, and did not wait for this replica's lock.
            let old_state = if self.take_return_from_feed() { OldState::Shown } else { old_state };
            self.deliver_own_effects(&applied.effects, wanted_here, options, changed.position.revision, old_state);
            if changed.moves.is_some() {
                // A move invalidates all values that clients have cached. Unlike after a flush, the hub waits for no
                // other shard.
                self.report_move();
            }
        }
        drop(source);

        // Only the member that has proposed an entry gets its replies, so no message leaves twice.
        if options.replies {
            self.send_messages_to_sites(&applied.effects);
        }

        if applied.panicked > 0 {
            self.metrics.panics.add(applied.panicked as u64);
            tracing::error!(
                units = applied.panicked,
                "commands that caused a panic were not applied: please report this bug"
            );
        }
        self.progress.notify();
    }

    /// Hands this member's listeners their share of an entry's effects, and then marks the entry's revision as applied.
    fn deliver_own_effects(
        &self,
        effects: &[Effect],
        wanted: Interests,
        options: ApplyOptions<'_>,
        revision: u64,
        old_state: OldState,
    ) {
        let includes_other_members = options.effects.meets(Interests::ALL_OWNERS);
        if includes_other_members {
            let mut own = share_of(effects, self.calls.owner().unwrap_or_default(), wanted);

            // Only the leader asks for the replies. Its statistics count the commands that scripts have called for the
            // clients of all members. So it takes those effects from the whole entry.
            if options.replies {
                let is_script = |effect: &Effect| matches!(effect, Effect::Script(_));
                own.retain(|effect| !is_script(effect));
                own.extend(effects.iter().filter(|effect| is_script(effect)).cloned());
            }
            self.notify_listeners(&own, wanted, revision, old_state);
        } else {
            self.notify_listeners(effects, wanted, revision, old_state);
        }

        self.applied.store(revision, Ordering::Release);
    }

    /// Hands effects from the replica or from a feed to this member's statistics, blocking calls and hub.
    pub(in crate::shard) fn notify_listeners(
        &self,
        effects: &[Effect],
        wanted: Interests,
        revision: u64,
        old_state: OldState,
    ) {
        for effect in effects {
            if let Effect::Script(script) = effect {
                self.report_script(script);
            }
        }

        // There is no hub while the log is replayed after a start.
        let Some(hub) = self.hub.get() else { return };
        self.calls.apply(effects, revision);

        // If the entry has not recorded its changes, no client was tracking when it took the lock. A client that has
        // begun since then can have cached an old value only if reads were shown one. Otherwise the entry precedes the
        // client's tracking, and the hub must not invalidate everything for it.
        if wanted.meets(Interests::CHANGES) || old_state == OldState::Shown {
            hub.invalidate_changes(effects, wanted, revision);
        }

        // The hub serves all shards of the tenant, and counts only the revisions of the primary one.
        let hub_revision = if self.is_primary { revision } else { 0 };
        let author = if effects.is_empty() { None } else { Some(self.author()) };
        let lost = hub.announce_from(effects, hub_revision, author);
        self.metrics.messages_lost.add(lost as u64);
    }

    /// Sends the messages that an entry has published to the tenant's other sites.
    fn send_messages_to_sites(&self, effects: &[Effect]) {
        let Some(hub) = self.hub.get() else { return };
        let messages = effects.iter().filter_map(|effect| match effect {
            Effect::Message { sharded, channel, payload } => Some((*sharded, channel, payload)),
            _ => None,
        });
        let lost = hub.send_to_sites(messages);
        self.metrics.messages_lost.add(lost as u64);
    }
}
