//! Calls the handler of one command within an entry, and turns its error into a reply.
//!
//! Pipelines, transactions and blocking calls enter at [`KeyspaceState::answer`]. Scripts and links have looked up
//! their command already, and treat errors in their own way, so they enter at [`KeyspaceState::run_handler`].
//!
//! Where no reply is needed, the reply buffer is *muted*. A write runs on every replica anyway. `cx/read_replies.rs`
//! says where a read in the log runs, such as a GET in a transaction. Invariant: a read that is skipped leaves the same
//! state as one that runs.

use std::cell::RefCell;

use crate::base::args::Args;
use crate::base::entry_budget::NO_HEADROOM;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::read_keys::ReadKeys;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::commands::event_streams::creates_rule;
use crate::cx::read_replies::Blocking;
use crate::cx::{ReadCx, WriteCx};
use crate::scripts::End;
use crate::spec::{Command, Handler, ReadFn, WriteFn, flag, keys_of};
use crate::state::db::Place;
use crate::state::keyspace_state::KeyspaceState;
use crate::{commands, panics};

impl KeyspaceState {
    /// Runs a command and writes its reply. If the command fails, its error replaces the partial reply, and is also
    /// returned.
    ///
    /// `known` is one of the command's keys with its slot and its hash, if a prefetch has computed them already.
    #[inline(always)]
    pub(super) fn answer(
        &mut self,
        db: u16,
        args: &[&[u8]],
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        blocking: Blocking,
    ) -> Result<Option<CmdError>, Corrupt> {
        let reply_start = out.mark();

        // One command can record several in the change log, and a reader of that log must apply those together.
        let record_start = self.effects.recorder.begin_atomic();
        let done = self.run_command(db, args, known, out, blocking);
        self.effects.recorder.end_atomic(record_start);

        // A session proposes only commands that its build knows. If this build lacks the command, other replicas have
        // run it, so this member must stop. Below `BOUNDED`, the result stays an error reply, as in the builds of that
        // level.
        if done.is_err() && self.level >= level::BOUNDED && !commands::is_known(args) {
            return Err(Corrupt::Unknown { what: "command" });
        }

        let Err(error) = self.with_overflow(done, out, blocking) else { return Ok(None) };
        let error = self.name_memory_limit(error);
        out.replace(reply_start, &error);
        Ok(Some(error))
    }

    /// Replaces an error about memory with `NO_HEADROOM`, if the entry's budget has caused it. The command can then be
    /// deferred or retried. Handlers and scripts report one error for all limits of memory, because they cannot tell
    /// them apart.
    #[cold]
    fn name_memory_limit(&self, error: CmdError) -> CmdError {
        let budget = &self.entry_budget;
        let unit_limit = self.settings.limit(Setting::WriteMemoryLimit) as u64;
        let has_stopped_command = error == CmdError::TOO_MUCH_MEMORY && budget.may_have_failed(unit_limit);

        // The interpreter has a limit of its own, so `unit_limit` says nothing about a script. The budget is the cause
        // if it has refused an allocation, or if earlier commands have used up the part of it that pipelines share.
        let has_stopped_script = error == End::Memory.into() && (budget.has_refused || budget.is_shared());

        if has_stopped_command || has_stopped_script { NO_HEADROOM } else { error }
    }

    /// Returns the result of a command, or an error if it has succeeded but its reply has exceeded the bound of the
    /// buffer. Handlers do not notice that: the buffer only stops growing.
    #[inline]
    pub(super) fn with_overflow(
        &self,
        done: Result<(), CmdError>,
        out: &mut ReplyBuf,
        blocking: Blocking,
    ) -> Result<(), CmdError> {
        match out.take_overflow() {
            Some(_) => done.and(Err(CmdError::reply_too_large(self.longest_reply(blocking)))),
            None => done,
        }
    }

    /// Looks a command up in the command table, and runs it.
    #[inline]
    fn run_command(
        &mut self,
        db: u16,
        args: &[&[u8]],
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        blocking: Blocking,
    ) -> Result<(), CmdError> {
        if usize::from(db) >= self.dbs.len() {
            return Err(CmdError::DB_RANGE);
        }

        let (command, first_argument) = commands::lookup_full(args)?;
        self.run_handler(db, command, &mut Args::new(args, first_argument), known, out, blocking)
    }

    /// Runs a command that the caller has looked up. After an error, `out` may hold a part of a reply.
    pub(super) fn run_handler(
        &mut self,
        db: u16,
        command: &Command<Handler>,
        args: &mut Args<'_>,
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        blocking: Blocking,
    ) -> Result<(), CmdError> {
        // With flash, an entry may keep only a limited amount of loaded data in memory. So it may have to unload
        // earlier keys before this command loads its own. A script has done that already, because it looks at the keys
        // to estimate the work of the command.
        let limits_loads = self.rounds.is_some();
        if limits_loads && !self.account.in_script {
            self.prepare_command(db, command, args.all());
        }

        match command.handler {
            Handler::Write(handler) | Handler::Publish(handler) => {
                self.run_write(db, command, handler, args, known, out)
            }
            Handler::Read(handler) => self.run_read(db, command, handler, args, known, out, blocking),
            Handler::Script(script) => self.run_script(script, db, args, known, out),
            // A container, such as OBJECT, runs only through its subcommands.
            Handler::Container => Err(CmdError::SYNTAX),
        }
    }

    /// Runs a command that changes the state or publishes a message.
    #[inline(always)]
    fn run_write(
        &mut self,
        db: u16,
        command: &Command<Handler>,
        handler: WriteFn,
        args: &mut Args<'_>,
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
    ) -> Result<(), CmdError> {
        // Below `level::BOUNDED`, only this bound limits the reply. From that level on, `write-memory-limit` covers the
        // reply, too.
        out.bound(self.bound_of_write());

        if let Some(refusal) = self.read_only()
            && !self.may_write_while_read_only()
            && changes_data(command)
            && !self.prepares_promotion(args.all())
        {
            return Err(refusal);
        }

        if self.runs_event_rules() {
            self.pay_for_events()?;
        }

        // The handler sets `changed` if it changes anything. The statistic `writes` counts only such commands.
        self.changed = false;

        // Under a quota, the size of the database before and after the command shows whether the command has to be
        // undone.
        let flags = command.meta.flags;
        let has_quota = self.room.ceiling.is_some();
        let bytes_before = if has_quota { Some(self.begin_write(db, flags, args.all())) } else { None };

        let done = if self.records_cells() {
            // A site also keeps a *cell* of merge state for each element that the command writes, so that other sites
            // can merge it.
            self.write_with_sites(db, &command.meta, handler, args, out)
        } else {
            // Hashing the only key here spares the handler a hash for each look at it.
            let known = known.or_else(|| Some(self.place(commands::only_key(command, args.all())?)));
            let cx = &mut WriteCx::new(self, self.now_ms, db).knowing(known);
            if cx.is_recording() {
                commands::record::run(cx, &command.meta, handler, args, out)
            } else {
                handler(cx, args, out)
            }
        };
        self.writes += u64::from(self.changed);

        match bytes_before {
            Some(bytes_before) => self.end_write(db, bytes_before, flags, done),
            None => done,
        }
    }

    /// Whether the running command may write while the group rejects the writes of clients, for example because it
    /// follows a source.
    ///
    /// The commands of a link may, and so may those that merge the changes of other sites. A site also puts back the
    /// elements that it has popped for a client that has gone.
    #[inline]
    fn may_write_while_read_only(&self) -> bool {
        self.in_link || (self.puts_back && self.sites.is_some())
    }

    /// Whether a call gives a rule to a tenant that follows a source. Keys expire as soon as the link ends, so their
    /// events need the rule before that.
    fn prepares_promotion(&self, call: &[&[u8]]) -> bool {
        self.follows() && self.level >= level::RULES_ON_COPIES && creates_rule(call)
    }

    /// Runs a command that only reads, or skips it if nothing needs its result.
    #[inline(always)]
    #[expect(clippy::too_many_arguments, reason = "a branch of `run_handler`, with all its arguments")]
    fn run_read(
        &mut self,
        db: u16,
        command: &Command<Handler>,
        handler: ReadFn,
        args: &mut Args<'_>,
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
        blocking: Blocking,
    ) -> Result<(), CmdError> {
        // Every replica draws the seed, even if it skips the read. Otherwise later commands would get different random
        // numbers.
        let seed = self.rng.next_u64();

        // A client with CLIENT TRACKING must learn of later changes to the keys that it reads.
        if let Some(client) = self.effects.reader() {
            self.report_read(client, db, command, args);
        }

        let may_wait = blocking == Blocking::Allowed;
        let wait = RefCell::new(None);
        let counts_as_use = !self.account.no_touch && command.meta.flags & flag::NO_TOUCH == 0;
        let cx = ReadCx::new(self, self.now_ms, seed, db).of_client(self.account.user.as_deref(), counts_as_use);
        let cx = cx.waiting(&wait).called_by_script(self.account.in_script).knowing(known);

        // A skipped read still looks at its keys if eviction ranks keys by their use, in case this member becomes the
        // leader.
        if out.is_muted() && !may_wait && !self.charges_read(blocking) {
            if counts_as_use && self.settings.ranks_by_use() {
                let keys = keys_of(&command.meta, args.all()).unwrap_or_default();
                for (position, _) in keys.iter() {
                    _ = cx.get(args.all()[*position]);
                }
            }
            return Ok(());
        }

        out.bound(self.longest_reply(blocking));
        let reply = self.begin_read_reply(out, blocking);
        let done = panics::read(handler, &cx, args, out);
        if may_wait {
            self.wait = wait.into_inner();
        }

        let charged = self.end_read_reply(reply, out);
        done.and(charged)
    }

    /// Reports the keys that a command is about to read for a client with CLIENT TRACKING.
    #[cold]
    fn report_read(&mut self, client: u64, db: u16, command: &Command<Handler>, args: &Args<'_>) {
        for (position, _) in keys_of(&command.meta, args.all()).unwrap_or_default().iter() {
            self.effects.read(client, db, args.all()[*position]);
        }

        let cx = ReadCx::new(self, self.now_ms, 0, db).of_client(self.account.user.as_deref(), false);
        let mut read_keys = ReadKeys::default();
        commands::list_unnamed_keys(&cx.called_by_script(self.account.in_script), command, args, &mut read_keys);

        match read_keys.keys() {
            Some(keys) => keys.iter().for_each(|(db, key)| self.effects.read(client, *db, key)),
            None => self.effects.read_too_many(client, db),
        }
    }

    /// Maximum size of a unit's replies if it contains reads that are not charged.
    fn longest_reply(&self, blocking: Blocking) -> usize {
        let longest = self.longest_reply_of_unit();

        match blocking {
            // All blocking calls of an entry share one limit, because a single write can serve any number of them.
            Blocking::Allowed => longest.saturating_sub(self.effects.call_bytes()),
            Blocking::Never => longest,
        }
    }
}

/// Whether a command with a write handler may change keys or functions. The others publish, or manage cached scripts.
#[cold]
fn changes_data(command: &Command<Handler>) -> bool {
    command.flags() & flag::WRITE != 0
}
