//! Checks that a unit can run, and passes it to the code for its kind.
//!
//! `apply` calls [`KeyspaceState::run_any_unit`] for each unit of an entry. Most units hold a client's commands, which
//! `units` runs. Members propose the other kinds, for example to expire keys or to take a step of a move. In
//! `entry.rs`, the function that encodes a kind describes it.
//!
//! Three checks can reject a unit before it changes anything:
//! * It meets an *obstacle*: another shard owns its keys, or a cross-shard transaction has locked them.
//! * CLIENT PAUSE delays it (`pause.rs`).
//! * Its *admission*, which names its user and the version of the users that the session has checked it against, is out
//!   of date.
//!
//! The reply is then a [`Rejection`](crate::Rejection), which the executor decodes. No client sees it.

use super::units::Sender;
use crate::base::admission::{Admission, USERS_CHANGED};
use crate::base::deferred;
use crate::base::entry_budget::OnExcess;
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::pause::{self, PauseChange};
use crate::base::reply::ReplyBuf;
use crate::cx::{Ttl, WriteCx};
use crate::effects::Event;
use crate::entry::{Commands, Unit};
use crate::panics;
use crate::record_transfer::CLOCK_START;
use crate::state::db::{Expiries, Slots};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::users::UserChange;

impl KeyspaceState {
    /// Runs a unit of any kind, unless it meets an obstacle, and writes its reply to `out`. `args` is scratch space for
    /// the arguments of its commands.
    pub(super) fn run_any_unit<'e>(
        &mut self,
        unit: Unit<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        // `account` holds the client of the running unit, and what its scripts have used. It is no memory account of
        // the tenant. `admit` fills in the client, if this unit has one. `open_account` gives the unit fresh limits of
        // work and memory.
        self.account.user = None;
        self.account.no_touch = false;
        self.account.has_no_memory = false;
        self.open_account();
        self.entry_budget.begin_unit(on_excess(&unit));

        // The search decodes the unit's keys, so a shard without any obstacle skips it.
        if self.has_obstacles()
            && let Some(obstacle) = self.obstacle(&unit, args)?
        {
            obstacle.put(out);
            return Ok(());
        }
        if self.rejects_for_pause(&unit, out)? {
            return Ok(());
        }

        self.run_unobstructed(unit, sender, args, out)?;
        self.publish_events()
    }

    /// Runs a unit without a search for obstacles. A cross-shard transaction calls this for its part, which its own
    /// lock would obstruct.
    pub(super) fn run_unobstructed<'e>(
        &mut self,
        unit: Unit<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        // The kinds that return have written their own reply. The others reply OK below.
        match unit {
            Unit::Commands(commands) => return self.run_client_commands(commands, sender, args, out),
            Unit::Users(admission, change) => return self.run_user_change(&admission, &change, out),
            Unit::Evict(chosen_at, keys) => return self.run_evict(chosen_at, keys, out),
            Unit::Expire(keys) => return self.run_expire(keys, out),
            Unit::Site(step) => return self.run_site_step(*step, out),
            Unit::Events(step) => return self.run_event_step(*step, out),
            Unit::Watch(step) => {
                self.run_watch_step(&step, out);
                return Ok(());
            }
            Unit::Step(step) => {
                // A step of a protocol between shards, such as a cross-shard transaction or a move.
                self.run_step(*step, sender, out)?;
                // Other shards may have learned this shard's revision from the step. So later commands need a record
                // with a later one.
                self.begin_record();
                return Ok(());
            }
            Unit::Link { id, version, step } => {
                // The link's source has run the commands already, so none may fail here. The link stops at the quota
                // instead.
                self.room.ceiling = None;
                return self.run_link(id, version, step, out);
            }
            Unit::Subscribers(report) => {
                // A member reports its numbers of subscribers, for the reply of PUBLISH. After -1, it must send a
                // complete report.
                let is_applied = self.report_subscribers(&report);
                out.int(if is_applied { self.revision as i64 } else { -1 });
                return Ok(());
            }

            // Blocking calls, and the epochs of the members that own them.
            Unit::Call(id, commands) => return self.run_call(id, commands, args, out),
            Unit::Notify(id, call) => return self.add_notifying_call(id, &call, out),
            Unit::Open { owner, epoch, keep } => self.run_open(owner, epoch, keep)?,
            Unit::Cancel { owner, numbers } => self.cancel_calls(owner, &numbers)?,
            Unit::Close { owner, epoch } => self.run_close(owner, epoch)?,
            Unit::Acknowledge { owner, revision } => self.acknowledge(owner, revision)?,
            Unit::Suspend { owner, epoch, suspended } => {
                self.suspend_calls(owner, epoch, suspended);
                // Calls that resume may find elements that have arrived meanwhile.
                self.serve_ready()?;
            }

            // A PING in the change log shows its readers that the group is alive.
            Unit::Ping => self.effects.recorder.ping(),
            Unit::Script(source) => self.keep_script(source),
            Unit::Setting(pause::REQUEST, change) => self.change_pause(PauseChange::of_setting(change)),
            Unit::Setting(name, value) => {
                self.settings.set(name, value)?;
                // The setting may have switched the change log on. All shards must then begin their outboxes at one
                // revision: that of the cross-shard transaction's decision. `users_version` is set only in such a
                // transaction, to that revision plus 1.
                let outbox_start = self.users_version.map_or(self.revision, |version| version - 1);
                self.follow_change_log(outbox_start);
            }
            Unit::Create(databases, seed) => self.create(databases, seed),
            Unit::Level(level) => self.raise_level(level),
            Unit::Bug(bug, key) => {
                // Only tests propose this unit. It writes a key and then fails, so that they can check that the write
                // is undone.
                WriteCx::new(self, self.now_ms, 0).set_string(key, b"half done", Ttl::Clear, Event::NONE);
                panics::trigger(bug);
            }
        }

        out.ok();
        Ok(())
    }

    /// Runs a client's pipeline or transaction, if its admission is still valid.
    #[inline]
    fn run_client_commands<'e>(
        &mut self,
        commands: Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        if !self.admit(&commands.admission, out) {
            return Ok(());
        }

        match commands.admission.idempotency_key {
            Some(key) => self.run_once(key, commands, sender, args, out)?,
            None => self.run_unit(commands, sender, args, out)?,
        }

        if self.entry_budget.has_stopped_unit {
            deferred::put_over_budget(out);
        }
        Ok(())
    }

    /// Makes the client of an admission the client of the running unit. Returns false, and writes the rejection, if its
    /// user has changed since the session checked its commands.
    #[inline]
    pub(super) fn admit(&mut self, admission: &Admission<'_>, out: &mut ReplyBuf) -> bool {
        let Ok(user) = self.view.restricted_user(admission) else {
            reject_for_changed_users(out);
            return false;
        };

        // The session could not check the commands that a script will call. So the account keeps the user, to check
        // them as they run.
        self.account.user = user.cloned();
        self.account.no_touch = admission.no_touch;
        self.account.has_no_memory = admission.has_no_memory;
        true
    }

    /// Changes the tenant's users, unless the quota forbids it, or the change was prepared against other users.
    fn run_user_change(
        &mut self,
        admission: &Admission<'_>,
        change: &UserChange<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        if let Err(error) = self.check_room_for_users(admission, change) {
            out.bound(usize::MAX);
            out.fail(&error);
            return Ok(());
        }

        let is_admitted = self.restricted_user(admission).is_ok();
        if is_admitted && self.change_users(change)? {
            out.ok();
        } else {
            reject_for_changed_users(out);
        }
        Ok(())
    }

    /// Applies the group's first unit. Ignored if anything else was applied before, because keys stored under another
    /// seed could not be found.
    pub(super) fn create(&mut self, databases: u16, seed: [u64; 2]) {
        if self.is_created() || self.revision > 0 {
            return;
        }

        self.revision = 1;
        self.hasher = Hasher::new(seed);
        self.dbs = vec![Slots::default(); usize::from(databases.max(1))];
        self.due = self.dbs.iter().map(|_| Expiries::default()).collect();
    }

    /// Raises the group's feature level. The level never falls.
    pub(super) fn raise_level(&mut self, new: Level) {
        // Below `ONLY_OWN_KEYS`, a shard could keep copies of other shards' keys. From that level on, it must have
        // none.
        if self.level < level::ONLY_OWN_KEYS && new >= level::ONLY_OWN_KEYS {
            self.drop_foreign_keys();
        }

        // A restore at a lower level has let the revision jump, but could not store any minimum.
        let lacks_minimums = self.level < level::REVISIONS && self.revision >= CLOCK_START;
        self.level = self.level.max(new);
        if lacks_minimums {
            self.raise_minimums();
        }
    }
}

/// Decides what happens to the writes of a unit that exceed the entry's budget.
#[inline]
fn on_excess(unit: &Unit<'_>) -> OnExcess {
    match unit {
        // Only a plain pipeline can end early, and continue in a later entry.
        Unit::Commands(commands) if !commands.transaction && commands.admission.idempotency_key.is_none() => {
            OnExcess::Defer
        }
        // A call without a user is a member's own: it puts back what was popped for a client that has gone. A failure
        // would lose data.
        Unit::Call(_, commands) if commands.admission.user.is_none() => OnExcess::Run,
        Unit::Commands(_) | Unit::Call(..) => OnExcess::Fail,
        // The other kinds create little, or repeat what has already run on a source or on other shards.
        _ => OnExcess::Run,
    }
}

/// Writes the reply to a unit that was admitted under an earlier version of the users.
#[cold]
fn reject_for_changed_users(out: &mut ReplyBuf) {
    // The buffer still has the bound of the previous unit.
    out.bound(usize::MAX);
    out.raw(USERS_CHANGED);
}
