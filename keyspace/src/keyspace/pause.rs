//! Enforces CLIENT PAUSE in the log.
//!
//! Sessions delay commands while their member knows of a pause. A member may learn of it late, and a write may be on
//! its way when the pause begins. So the shard also rejects such units, and their sessions then wait and send them
//! again. `expiry.rs` and `eviction.rs` remove no key meanwhile.
//!
//! A shard delays writes in the same way while its time has to go back. They would get their deadlines from the wrong
//! time, or expire at once.
//!
//! Invariant: the first entry after the end of a pause removes it from the state. So all units of an entry, and all
//! steps of a cross-shard transaction, need only ask whether the state has a pause.

use crate::base::error::Corrupt;
use crate::base::pause::{PAUSED, Pause, PauseChange, PauseKind};
use crate::base::reply::ReplyBuf;
use crate::commands;
use crate::entry::{Commands, Unit};
use crate::sites::Step;
use crate::spec::flag;
use crate::state::keyspace_state::KeyspaceState;

impl KeyspaceState {
    /// Applies CLIENT PAUSE or CLIENT UNPAUSE. Members wait for the new revision to learn of the change.
    pub(super) fn change_pause(&mut self, change: PauseChange) {
        let pause = change.applied_to(self.settings.pause(), self.now_ms);
        self.settings.set_pause(pause);
        self.revision += 1;
    }

    /// Call this when an entry has set the time.
    #[inline]
    pub(super) fn remove_ended_pause(&mut self) {
        if self.settings.pause().is_some_and(|pause| !pause.lasts_at(self.now_ms)) {
            self.settings.set_pause(None);
        }
    }

    /// Call this before the shard's time goes back to a new era, so that the pause does not last longer.
    pub(super) fn move_pause_back(&mut self, new_now_ms: u64) {
        let moved = |pause: Pause| Pause { end_ms: new_now_ms + pause.end_ms.saturating_sub(self.now_ms), ..pause };
        let pause = self.settings.pause().map(moved);
        self.settings.set_pause(pause);
    }

    /// Whether expired keys must stay. A shard whose time has to go back removes them even during a pause, because its
    /// time stands still until then, and the pause would never end.
    pub(super) fn pause_keeps_keys(&self) -> bool {
        self.settings.pause().is_some() && !self.must_go_back()
    }

    /// Like [`Self::pause_keeps_keys`], for an entry at a later time.
    pub(super) fn pause_keeps_keys_at(&self, now_ms: u64) -> bool {
        self.pause_keeps_keys() && self.settings.is_paused_at(now_ms)
    }

    /// Returns true, and writes the rejection, if a pause delays the unit.
    #[inline]
    pub(super) fn rejects_for_pause(&self, unit: &Unit<'_>, out: &mut ReplyBuf) -> Result<bool, Corrupt> {
        let of_clients = self.settings.pause().map(|pause| pause.kind);
        let Some(kind) = of_clients.or(self.must_go_back().then_some(PauseKind::Write)) else { return Ok(false) };

        let is_delayed = self.is_delayed(unit, kind)?;
        if is_delayed {
            // The buffer still has the bound of the previous unit.
            out.bound(usize::MAX);
            out.raw(PAUSED);
        }
        Ok(is_delayed)
    }

    /// Units without a user are a member's own. They complete work that has begun before the pause.
    #[cold]
    fn is_delayed(&self, unit: &Unit<'_>, kind: PauseKind) -> Result<bool, Corrupt> {
        Ok(match unit {
            Unit::Commands(commands) if commands.admission.user.is_some() => {
                kind == PauseKind::All || self.may_change(commands.clone())?
            }
            // A call that waits already keeps its place. So does a read, for which `$` would get another meaning.
            Unit::Call(id, commands) if commands.admission.user.is_some() => {
                self.waiting_call(*id).is_none() && self.may_change(commands.clone())?
            }
            Unit::Site(step) => matches!(**step, Step::Merge { .. }),
            _ => false,
        })
    }

    /// Whether any command may write or publish. Sessions decide by the same flags.
    fn may_change(&self, mut unit: Commands<'_>) -> Result<bool, Corrupt> {
        let mut args = Vec::new();
        while unit.next_command(&mut args)?.is_some() {
            let flags = commands::lookup_full(&args).map_or(0, |(command, _)| self.flags_of_call(command, &args));
            if flags & (flag::WRITE | flag::MAY_REPLICATE) != 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
