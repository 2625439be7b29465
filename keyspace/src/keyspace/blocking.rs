//! Blocking commands. A call that finds no element waits, and runs again when one of its keys is ready.
//!
//! As in Redis, waiting calls run right after the command or transaction that made their key ready, in their order of
//! arrival, and before the next command. What they write can make further keys ready. This ends, because a call either
//! succeeds and is removed, or finds nothing and makes no key ready.
//!
//! One write can serve thousands of calls, each with a copy of its elements, and every replica keeps those outcomes. So
//! the calls of a member run only until its outcomes have reached a limit. Its acknowledgement serves the next ones.

use crate::base::admission::USERS_CHANGED;
use crate::base::entry_budget::OnExcess;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::{Proto, ReplyBuf};
use crate::base::settings::Setting;
use crate::commands;
use crate::cx::Wait;
use crate::cx::read_replies::Blocking;
use crate::effects::Outcome;
use crate::entry::{CallReply, Commands, NO_COMMAND};
use crate::item::Item;
use crate::spec::{self, Handler, key};
use crate::state::blocking::outcomes::{KeptOutcome, OWNER_BYTES, OutcomeKey};
use crate::state::blocking::waiters::{self, Call, CallId};
use crate::state::keyspace_state::KeyspaceState;

/// The outcomes of a member may take one of this many parts of an entry's budget. Each is copied on its way to the
/// client, and several members have outcomes.
const OUTCOME_PARTS: u64 = 16;
/// They may take this much with any budget.
const LEAST_OUTCOME_BYTES: usize = 2 << 20;

impl KeyspaceState {
    /// Runs a blocking command for the first time.
    pub(super) fn run_call<'e>(
        &mut self,
        id: CallId,
        mut commands: Commands<'e>,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let db = commands.next_command(args)?.ok_or(NO_COMMAND)?;
        out.bound(usize::MAX);
        if self.waiters.epoch(id.owner) != Some(id.epoch) {
            out.raw(&CallReply::Stale.encode());
            return Ok(());
        }
        // A member that proposes calls has not gone. Its earlier calls come first.
        self.suspend_calls(id.owner, id.epoch, false);
        self.serve_ready()?;
        if self.waiters.outcomes.is_full(id.owner) {
            // The member sends the call again in its next epoch. By then it has seen the outcomes.
            out.raw(&CallReply::Stale.encode());
            return Ok(());
        }
        let (is_owner, keeps) = (self.effects.is_owner(id.owner), self.keeps_outcome_of(args));
        let needs_reply = is_owner || keeps || !out.is_muted();
        let mut reply = if needs_reply { ReplyBuf::new(commands.proto) } else { ReplyBuf::muted() };
        let call = Call::new(db, commands.proto, commands.admission, args);
        if self.waiting_call(id).is_none() && !self.permits(&call) {
            out.raw(USERS_CHANGED);
            return Ok(());
        }
        if self.waiting_call(id).is_none()
            && let Some(wait) = self.attempt(db, args, &mut reply, !commands.transaction)?
            && let Err(error) = self.begin_waiting(id, &call, &wait)
        {
            reply.fail(&error);
        }
        let outcome = match self.waiting_call(id) {
            Some(item) => {
                let call = waiters::encoded(&item);
                Outcome::Waiting { timeout_ms: Call::read(&call)?.timeout_ms, call: call.into() }
            }
            None => {
                let reply = reply.take();
                // A call that has failed has taken nothing that could be put back.
                let has_run = !is_error(&reply);
                let call = if has_run && (is_owner || keeps) { call.encode() } else { Vec::new() };
                let outcome = KeptOutcome { call: call.into(), reply };
                if keeps && has_run {
                    self.keep_outcome(OutcomeKey { owner: id.owner, number: id.number, is_held: false }, &outcome);
                }
                Outcome::Done { reply: outcome.reply, call: outcome.call }
            }
        };
        out.raw(&CallReply::of(&outcome).encode());
        if is_owner {
            self.effects.call(id.owner, id.number, outcome);
        }
        self.serve_ready()
    }

    /// Adds a call that only notifies. It has no user, because its client learns nothing from it.
    pub(super) fn add_notifying_call(
        &mut self,
        id: CallId,
        call: &Call<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        out.bound(usize::MAX);
        if self.waiters.epoch(id.owner) != Some(id.epoch) {
            out.raw(&CallReply::Stale.encode());
            return Ok(());
        }
        self.suspend_calls(id.owner, id.epoch, false);
        let added = if self.waiting_call(id).is_some() { Ok(()) } else { self.add_call(id, call) };
        let outcome = match added {
            Ok(()) => Outcome::Waiting { timeout_ms: 0, call: call.encode().into() },
            Err(error) => Outcome::Done { reply: format!("-{}\r\n", error.text()).into(), call: Default::default() },
        };
        out.raw(&CallReply::of(&outcome).encode());
        if self.effects.is_owner(id.owner) {
            self.effects.call(id.owner, id.number, outcome);
        }
        self.serve_ready()
    }

    /// Whether the user of a call may still make it. A change of other rules must not cost a call its place.
    fn permits(&self, call: &Call<'_>) -> bool {
        match self.user_of(&call.admission) {
            Ok(Some(user)) if user.revision > call.admission.version => commands::lookup_full(&call.args)
                .is_ok_and(|(command, _)| user.definition.check_in(call.db, &command.request(&call.args)).is_ok()),
            user => user.is_ok(),
        }
    }

    /// Whether the state keeps the outcome of a call, unless it is an error. A read, or a call that has failed, has
    /// changed nothing, so a member that misses its outcome sends it again.
    fn keeps_outcome_of(&self, args: &[&[u8]]) -> bool {
        self.level >= level::KEPT_OUTCOMES
            && commands::lookup_full(args).is_ok_and(|(command, _)| matches!(command.handler, Handler::Write(_)))
    }

    /// Runs a blocking command. Returns what it waits for if it has found nothing and may wait.
    fn attempt(
        &mut self,
        db: u16,
        args: &[&[u8]],
        reply: &mut ReplyBuf,
        may_wait: bool,
    ) -> Result<Option<Wait>, Corrupt> {
        let (ready, memory_left) = (self.waiters.ready(), self.memory_left);
        self.wait = None;
        self.answer(db, args, None, reply, Blocking::Allowed)?;
        let wait = self.wait.take().filter(|_| may_wait);
        if wait.is_some() {
            reply.clear();
            self.memory_left = memory_left;
            self.waiters.forget_ready(ready);
        }
        Ok(wait)
    }

    fn begin_waiting(&mut self, id: CallId, call: &Call<'_>, wait: &Wait) -> Result<(), CmdError> {
        let (command, _) = commands::lookup_full(&call.args)?;
        // BLMOVE does not wait for the key that it writes to.
        let keys = spec::keys_of(&command.meta, &call.args).unwrap_or_default();
        let keys = keys.into_iter().filter(|(_, flags)| flags & key::INSERT == 0).map(|(at, _)| at).collect();
        let mut args = call.args.clone();
        let first = args.len().saturating_sub(wait.last_args.len());
        args.iter_mut().skip(first).zip(&wait.last_args).for_each(|(arg, now)| *arg = now);
        let Wait { kind, timeout_ms, on_removal, .. } = *wait;
        self.add_call(id, &Call { keys, args, kind, timeout_ms, on_removal, ..*call })
    }

    /// Runs the calls that wait for keys that have become ready. They share an account, so that the commands of the
    /// unit neither pay for them nor gain from them.
    #[inline]
    pub(super) fn serve_ready(&mut self) -> Result<(), Corrupt> {
        if self.waiters.ready() == 0 { Ok(()) } else { self.serve_ready_keys() }
    }

    fn serve_ready_keys(&mut self) -> Result<(), Corrupt> {
        std::mem::swap(&mut self.memory_left, &mut self.calls_memory_left);
        // A call that has waited must not lose its place because of what the unit has used.
        let on_excess = std::mem::replace(&mut self.entry_budget.on_excess, OnExcess::Run);
        let outcome_limit = self.outcome_limit(self.entry_budget.of_entry());

        while let Some((db, key)) = self.waiters.next_ready() {
            if !self.locks.is_empty() && self.locks.cover(self.slot_of(&key)) {
                self.layout.has_delayed_calls = true;
                continue;
            }
            let mut last = 0;
            while let Some(call) = self.waiters.next_call(db, &key, self.kind_of(db, &key), last) {
                last = call.revision();
                if self.waiters.outcomes.bytes_of(waiters::id_of(&call).0) >= outcome_limit {
                    continue;
                }
                if self.guard {
                    self.serve_guarded(&call)?;
                } else {
                    self.serve(&call)?;
                }
            }
        }
        std::mem::swap(&mut self.memory_left, &mut self.calls_memory_left);
        self.entry_budget.on_excess = on_excess;
        Ok(())
    }

    /// The size of a member's outcomes at which its waiting calls are skipped, in an entry with this budget.
    fn outcome_limit(&self, budget: u64) -> usize {
        if self.level < level::PACED_CALLS {
            return OWNER_BYTES;
        }
        usize::try_from(budget / OUTCOME_PARTS).unwrap_or(usize::MAX).clamp(LEAST_OUTCOME_BYTES, OWNER_BYTES)
    }

    fn serve(&mut self, item: &Item) -> Result<(), Corrupt> {
        let bytes = waiters::encoded(item);
        let call = Call::read(&bytes)?;
        let is_owner = self.effects.is_owner(waiters::id_of(item).0);
        let keeps = self.keeps_outcome_of(&call.args);
        let mut reply = if is_owner || keeps { ReplyBuf::new(call.proto) } else { ReplyBuf::muted() };
        if !self.permits(&call) {
            reply.raw(USERS_CHANGED);
            self.served(item, reply, false);
        } else if self.attempt(call.db, &call.args, &mut reply, true)?.is_none() {
            self.served(item, reply, keeps);
        }
        Ok(())
    }

    /// Removes a call and reports its outcome. `keeps`: see [`KeyspaceState::keeps_outcome_of`].
    pub(super) fn served(&mut self, item: &Item, mut reply: ReplyBuf, keeps: bool) {
        let (owner, number) = waiters::id_of(item);
        self.remove_call(owner, number);
        if !keeps && !self.effects.is_owner(owner) {
            return;
        }
        let outcome = KeptOutcome { call: waiters::encoded(item).into(), reply: reply.take() };
        let is_held = keeps && !commands::undo_pop(&outcome.call, &outcome.reply).is_empty();
        let key = OutcomeKey { owner, number, is_held };
        if keeps && !is_error(&outcome.reply) {
            self.keep_outcome(key, &outcome);
        }
        self.report_outcome(key, outcome);
    }

    fn report_outcome(&mut self, key: OutcomeKey, KeptOutcome { call, reply }: KeptOutcome) {
        if self.effects.is_owner(key.owner) {
            self.effects.call(
                key.owner,
                key.number,
                if key.is_held { Outcome::Held } else { Outcome::Done { reply, call } },
            );
        }
    }

    /// A call that panics is removed. Otherwise every write that makes its key ready would end the process.
    fn serve_guarded(&mut self, item: &Item) -> Result<(), Corrupt> {
        let ready = self.waiters.take_ready();
        let panicked = self.guarded(|state| state.serve(item))?;
        self.waiters.put_ready(ready);
        if panicked {
            let mut reply = ReplyBuf::new(Proto::Resp2);
            reply.fail(&CmdError::PANICKED);
            self.served(item, reply, false);
        }
        Ok(())
    }

    /// Cancels calls. Also reports calls that no longer wait, because their outcome was reported before. A call that
    /// was served cannot be cancelled, even if its outcome is still held.
    pub(super) fn cancel_calls(&mut self, owner: u128, numbers: &[u64]) -> Result<(), Corrupt> {
        for &number in numbers {
            self.remove_call(owner, number);
            self.hand_over(OutcomeKey { owner, number, is_held: true })?;
            if self.effects.is_owner(owner) {
                self.effects.call(owner, number, Outcome::Cancelled);
            }
        }
        Ok(())
    }

    /// A member has seen the outcomes up to a revision: makes the held ones final, and removes the others.
    pub(super) fn acknowledge(&mut self, owner: u128, revision: u64) -> Result<(), Corrupt> {
        // The state does not record whether calls were skipped, and an earlier entry may have had any budget.
        let may_have_skipped = self.waiters.outcomes.bytes_of(owner) >= self.outcome_limit(0);
        for key in self.waiters.outcomes.up_to(owner, revision) {
            if key.is_held {
                self.hand_over(key)?;
            } else {
                self.drop_outcome(key);
            }
        }
        if may_have_skipped {
            self.waiters.signal_calls_of(owner);
        }
        self.serve_ready()
    }

    /// Makes an outcome final, if it is held.
    fn hand_over(&mut self, held: OutcomeKey) -> Result<(), Corrupt> {
        if let Some(outcome) = self.take_outcome(held)? {
            self.unlocks += u64::from(self.layout.is_sharded());
            let key = OutcomeKey { is_held: false, ..held };
            self.keep_outcome(key, &outcome);
            self.report_outcome(key, outcome);
        }
        Ok(())
    }

    fn drop_outcome(&mut self, key: OutcomeKey) {
        let item = self.remove_outcome(key);
        self.garbage.item(item);
    }

    /// Opens an epoch. A member that has restarted has no client for any outcome. Its final outcomes are not put back,
    /// because the process before may have delivered them.
    pub(super) fn run_open(&mut self, owner: u128, epoch: u64, keep: bool) -> Result<(), Corrupt> {
        if self.open_epoch(owner, epoch, keep) && !keep {
            self.put_back(owner)?;
            self.waiters.outcomes.up_to(owner, u64::MAX).into_iter().for_each(|key| self.drop_outcome(key));
        }
        self.serve_ready()
    }

    /// Closes the epoch of a member that does not answer. Its final outcomes stay, because it may only be cut off.
    pub(super) fn run_close(&mut self, owner: u128, epoch: u64) -> Result<(), Corrupt> {
        if self.close_epoch(owner, epoch) && self.level >= level::KEPT_OUTCOMES {
            self.put_back(owner)?;
            self.serve_ready()?;
        }
        Ok(())
    }

    /// Puts the elements that are held for a member back, the last one first, so that they regain their order.
    fn put_back(&mut self, owner: u128) -> Result<(), Corrupt> {
        // This undoes a write, so it is none.
        let read_only = self.settings.get(Setting::ReadOnly);
        self.settings.set("read-only", 0)?;
        let ceiling = self.room.ceiling.take();
        self.puts_back = true;
        for key in self.waiters.outcomes.up_to(owner, u64::MAX).into_iter().rev().filter(|key| key.is_held) {
            let Some(KeptOutcome { call, reply }) = self.take_outcome(key)? else { continue };
            for (db, command) in commands::undo_pop(&call, &reply) {
                self.begin_record_in(self.slot_of(command[1]));
                self.open_account();
                self.answer(db, &command, None, &mut ReplyBuf::muted(), Blocking::Never)?;
            }
        }
        self.puts_back = false;
        self.begin_record();
        self.room.begin_unit(ceiling);
        self.settings.set("read-only", read_only)
    }
}

fn is_error(reply: &[u8]) -> bool {
    reply.starts_with(b"-")
}
