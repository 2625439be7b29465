//! Runs commands that only read.
//!
//! They work on a [`View`], and the live keyspace is one, too. A caller that holds the keyspace's lock sets a
//! [`Budget`], because entries wait for that lock. A read that exceeds it runs on a view of its own.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::admission::{Admission, USERS_CHANGED};
use crate::base::args::Args;
use crate::base::error::{CmdError, Corrupt};
use crate::base::pause::{PAUSED, PauseKind};
use crate::base::read_keys::ReadKeys;
use crate::base::rejection::Rejection;
use crate::base::reply::{Mark, Overflow, Proto, ReplyBuf};
use crate::commands;
use crate::cx::{Moment, PROBE, Probe, ReadCx};
use crate::effects::ScriptCalls;
use crate::entry::{self, Watch};
use crate::flash::LoadLimits;
use crate::item::Item;
use crate::panics;
use crate::portable::Portable;
use crate::scripts::{End, Invocation, NO_SCRIPT, ReadRoom, Runner, STEPS_PER_UNIT};
use crate::spec::{Command, Handler, Script, flag};
use crate::state::db::Place;
use crate::state::flash::rounds::ReadRounds;
use crate::state::prefetch::{self, Prefetch};
use crate::state::scripts::account::{Loads, SLOW_CODE};
use crate::state::scripts::programs::LONG_SOURCE;
use crate::state::users::StoredUser;
use crate::state::view::View;
use crate::types::string::Str;
use crate::work::{Decoded, next_decoded, steps_of_arguments};

/// A prefetch looks at commands before the budget does, so it is only for units up to this size.
const PREFETCHED_BYTES: usize = 64 << 10;

/// Returned instead of a reply: the script was stopped, because it writes. The caller must run it through the log.
pub const WRITES: &[u8] = &[3];
/// Returned instead of a reply: the script is not cached. The caller must use the log, which confirms that it is
/// missing.
pub const NEEDS_LOG: &[u8] = &[4];

const NOT_A_READ: CmdError = CmdError::fixed("ERR command can't run as a read");

/// Limits for a sequence of reads.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Steps of work, see [`crate::work`].
    pub steps: u64,
    /// Maximum size of the replies.
    pub bytes: usize,
    /// Maximum size of the first reply, or of a transaction's reply, if that is more.
    pub first_bytes: usize,
    /// Whether the first command, or a transaction, runs even if it exceeds the budget. It then gets an error only if
    /// its reply is too long. Otherwise nothing is answered.
    pub must: bool,
    /// Whether scripts may call commands that need memory. Otherwise these fail.
    pub may_need_memory: bool,
}

impl Budget {
    /// Whether a command may have this many arguments, or a transaction this many watched keys. Check it before
    /// anything looks at each of them.
    pub fn allows(&self, arguments: usize) -> bool {
        self.must || steps_of_arguments(arguments) <= self.steps
    }
}

impl View {
    /// Begins the reads of a client. Returns false, with a [`Rejection`] as their only reply, if its user has changed
    /// since their admission, or during CLIENT PAUSE ALL. End them with [`Moment::is_obstructed`].
    #[inline]
    pub fn admit(&self, moment: &Moment, admission: &Admission<'_>, out: &mut ReplyBuf) -> bool {
        moment.no_touch.set(admission.no_touch);
        if let Some(obstacle) = self.has_obstacles().then(|| self.obstacle_to_any()).flatten() {
            moment.obstacle.set(Some(obstacle));
            return false;
        }
        if let Some(pause) = self.settings.pause()
            && pause.kind == PauseKind::All
            && pause.lasts_at(moment.now_ms)
            && admission.user.is_some()
        {
            out.raw(PAUSED);
            return false;
        }
        match self.restricted_user(admission) {
            Ok(Some(user)) => _ = moment.user.set(user.clone()),
            Ok(None) => {}
            Err(_) => {
                out.raw(USERS_CHANGED);
                return false;
            }
        }
        true
    }

    /// Runs a read command at a moment, which counts what was read. The caller has resolved the command and checked its
    /// arity. `seed` is this command's.
    pub fn read_at(
        &self,
        moment: &Moment,
        seed: u64,
        db: u16,
        command: &Command<Handler>,
        args: Args<'_>,
        out: &mut ReplyBuf,
    ) {
        self.read_cx(moment, seed, db, command).run(command, args, out);
    }

    fn read_cx<'a>(&'a self, moment: &'a Moment, seed: u64, db: u16, command: &Command<Handler>) -> ReadCx<'a> {
        let touches = !moment.no_touch.get() && command.meta.flags & flag::NO_TOUCH == 0;
        ReadCx::at(self, moment, seed, db).of_client(moment.user.get().map(Arc::as_ref), touches)
    }

    /// Runs a unit of reads that another member forwards, or that is too long for the lock. Returns the number of
    /// answered commands and their replies; 0 if the first one exceeds the budget. A transaction is answered completely
    /// or not at all.
    pub fn read_unit(&self, moment: &Moment, unit: &[u8], budget: Budget) -> Result<(u32, Bytes), Corrupt> {
        let mut out = ReplyBuf::new(Proto::Resp2);
        let answered = self.read_unit_into(moment, unit, budget, &mut out)?;
        Ok((answered, out.take()))
    }

    /// Like [`View::read_unit`], but writes to an empty buffer.
    pub fn read_unit_into(
        &self,
        moment: &Moment,
        unit: &[u8],
        budget: Budget,
        out: &mut ReplyBuf,
    ) -> Result<u32, Corrupt> {
        self.read_probed(None, moment, unit, budget, out)
    }

    /// Like [`View::read_unit_into`], but it drops keys from flash between the commands. Before a command loads keys
    /// beyond the shared bytes, `reserve` gets the memory that the read then holds. If it returns false, the command
    /// fails with `-OOM`.
    pub fn read_unit_within(
        &self,
        limits: LoadLimits,
        reserve: &dyn Fn(u64) -> bool,
        moment: &Moment,
        unit: &[u8],
        budget: Budget,
        out: &mut ReplyBuf,
    ) -> Result<u32, Corrupt> {
        let mut rounds = ReadRounds::new(self, limits, reserve);
        let answered = self.read_probed(Some(&mut rounds), moment, unit, budget, out);
        rounds.end_round();
        answered
    }

    /// Runs a unit of reads, which may ask for a [`Probe`], or for the keys that it reads.
    fn read_probed(
        &self,
        rounds: Option<&mut ReadRounds<'_>>,
        moment: &Moment,
        unit: &[u8],
        budget: Budget,
        out: &mut ReplyBuf,
    ) -> Result<u32, Corrupt> {
        let (mark, probed) = (out.mark(), unit.strip_prefix(&[PROBE]));
        moment.probe.set(probed.map(|_| Probe {
            buckets: self.layout.buckets,
            revision: self.revision,
            now_ms: moment.now_ms.max(self.now_ms),
            changed_at: self.loaded_at,
            due_ms: u64::MAX,
        }));
        let answered = self.read_commands(rounds, moment, probed.unwrap_or(unit), budget, out)?;
        let read_keys = moment.read_keys.take();
        if moment.is_obstructed(mark, out) {
            return Ok(1);
        }

        let has_run = |out: &ReplyBuf| answered > 0 && Rejection::of(out.bytes()).is_none();
        if let Some(read_keys) = read_keys.filter(|_| has_run(out)) {
            read_keys.put(self.revision, out);
        }
        if let Some(probe) = moment.probe.take().filter(|_| has_run(out)) {
            out.raw(&probe.encode());
        }
        Ok(answered)
    }

    fn read_commands(
        &self,
        mut rounds: Option<&mut ReadRounds<'_>>,
        moment: &Moment,
        unit: &[u8],
        budget: Budget,
        out: &mut ReplyBuf,
    ) -> Result<u32, Corrupt> {
        let mut commands = entry::open_commands(unit)?;
        out.set_proto(commands.proto);
        if !self.admit(moment, &commands.admission, out) {
            return Ok(1);
        }
        moment.read_keys.replace(commands.admission.lists_keys.then(Box::default));
        if !budget.allows(commands.watches()) {
            return Ok(0);
        }
        let unmet = self.first_unmet(moment, &mut commands)?;
        let all = commands.len();
        if commands.transaction {
            if let Some(unmet) = unmet {
                unmet.reply(out);
                return Ok((all as u32).max(1));
            }
            out.array(all);
        }

        let mut args = Vec::with_capacity(16);
        let mut batch = Vec::new().into_iter();
        let mut run = ReadRun::begin(budget, out);
        run.whole = commands.transaction;
        while run.allows(commands.next_arguments()?) {
            if batch.len() == 0 && commands.len() > 1 && unit.len() <= PREFETCHED_BYTES {
                batch = self.prefetch(commands.clone(), &mut args).into_iter();
            }
            let Some(Decoded { db, args, place }) = next_decoded(&mut commands, &mut batch, &mut args)? else { break };

            let done = match commands::lookup_full(args) {
                Ok((command, at)) => match &mut rounds {
                    Some(rounds) => run.read_in_round(rounds, moment, db, command, Args::new(args, at), out),
                    None => run.read_knowing(
                        self,
                        moment,
                        ReadTarget { db, known: place },
                        command,
                        Args::new(args, at),
                        out,
                    ),
                },
                Err(error) => {
                    out.fail(&error);
                    run.answered += 1;
                    true
                }
            };
            if !done {
                break;
            }
        }

        let answered = run.end(out);
        if !commands.transaction {
            return Ok(answered);
        }
        if answered < all as u32 {
            out.clear();
            return Ok(0);
        }
        Ok(answered.max(1))
    }

    /// Runs a read-only MULTI/EXEC at one moment. Writes an array, or null if a watched key has changed. Returns false,
    /// without output, if it exceeds the budget.
    pub fn read_transaction<'c>(
        &self,
        moment: &Moment,
        watches: &[Watch],
        commands: impl ExactSizeIterator<Item = (u16, &'c Command<Handler>, Args<'c>)>,
        budget: Budget,
        out: &mut ReplyBuf,
    ) -> bool {
        if !budget.allows(watches.len()) {
            return false;
        }
        if let Some(unmet) = self.first_unmet_of(moment, watches) {
            unmet.reply(out);
            return true;
        }
        let mark = out.mark();
        out.array(commands.len());
        let mut run = ReadRun::begin(budget, out);
        run.whole = true;
        let done = commands.into_iter().all(|(db, command, args)| run.read(self, moment, db, command, args, out));
        run.end(out);
        if !done {
            out.truncate(mark);
        }
        done
    }

    /// A key for MIGRATE.
    pub fn portable(&self, moment: &Moment, db: u16, key: &[u8]) -> Option<Portable> {
        if db >= self.databases() {
            return None;
        }
        let cx = ReadCx::at(self, moment, moment.seed, db);
        let item = cx.get(key).filter(|item| !item.as_str().is_some_and(Str::is_oversize));
        item.inspect(|item| cx.hide_elements(item))
            .map(|item| Portable::new(item.clone(), self.changed_at(db, item), cx.now_ms()))
    }

    /// The length of a string in bytes, or 0 for other types and missing keys. Only an estimate of a reply's size,
    /// because the key may have expired.
    pub fn string_len(&self, db: u16, key: &[u8]) -> usize {
        let item = self.dbs.get(usize::from(db)).and_then(|slots| slots.get(self.place(key)));
        item.and_then(Item::as_str).map_or(0, |string| string.len())
    }

    /// Estimated memory of a key in bytes; `None` if it does not exist.
    pub fn memory_usage(&self, moment: &Moment, db: u16, key: &[u8]) -> Option<usize> {
        self.peek(moment, db, key).map(Item::usage)
    }
}

impl ReadCx<'_> {
    /// Adds the keys on which the reply of a read command depends.
    #[cold]
    fn list_keys(&self, command: &Command<Handler>, args: &Args<'_>, keys: &mut ReadKeys) {
        commands::named_keys(command, args.all()).into_iter().for_each(|key| keys.add(self.db(), key));
        commands::list_unnamed_keys(self, command, args, keys);
    }

    /// Runs a read command, and writes its reply or its error.
    fn run(&self, command: &Command<Handler>, mut args: Args<'_>, out: &mut ReplyBuf) {
        let mark = out.mark();
        let done = match command.handler {
            _ if self.db() >= self.databases() => Err(CmdError::DB_RANGE),
            Handler::Read(run) => {
                if let Some(moment) = self.moment()
                    && let Some(read_keys) = &mut *moment.read_keys.borrow_mut()
                {
                    self.list_keys(command, &args, read_keys);
                }
                panics::read(run, self, &mut args, out)
            }
            Handler::Write(_) | Handler::Publish(_) | Handler::Script(_) | Handler::Container => Err(NOT_A_READ),
        };
        if let Err(error) = done {
            out.truncate(mark);
            out.fail(&error);
        }
    }
}

/// Runs reads one after the other at one moment, within a budget.
pub struct ReadRun {
    budget: Budget,
    begin: usize,
    steps: u64,
    answered: u32,
    /// Answer everything or nothing.
    whole: bool,
}

/// Where a read looks for its keys.
#[derive(Clone, Copy)]
struct ReadTarget<'a> {
    db: u16,
    /// The place of a key of the command, if a prefetch has computed it already.
    known: Option<Place<'a>>,
}

impl ReadRun {
    /// Starts after the current content of the buffer.
    pub fn begin(budget: Budget, out: &ReplyBuf) -> Self {
        Self { budget, begin: out.written(), steps: 0, answered: 0, whole: false }
    }

    /// Whether a command with this many arguments can run next. See [`Budget::allows`].
    pub fn allows(&self, arguments: usize) -> bool {
        self.must() || self.steps.saturating_add(steps_of_arguments(arguments)) <= self.budget.steps
    }

    /// The next command has to run, whatever it costs.
    fn must(&self) -> bool {
        self.budget.must && (self.answered == 0 || self.whole)
    }

    /// Runs the next read. Returns false, without output, if it exceeds the budget.
    pub fn read(
        &mut self,
        view: &View,
        moment: &Moment,
        db: u16,
        command: &Command<Handler>,
        args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> bool {
        self.read_knowing(view, moment, ReadTarget { db, known: None }, command, args, out)
    }

    /// Runs the reads that fit into the budget, and prefetches their keys. Each has its command, its request, and the
    /// position of its handler's first argument. `on_reply` gets the end of each reply.
    pub fn read_all<'r>(
        &mut self,
        view: &View,
        moment: &Moment,
        db: u16,
        mut reads: impl ExactSizeIterator<Item = (&'r Command<Handler>, &'r [Bytes], usize)> + Clone,
        out: &mut ReplyBuf,
        mut on_reply: impl FnMut(usize),
    ) {
        let mut args = Vec::with_capacity(8);
        while reads.len() > 0 {
            let (mut ahead, mut places) = (Prefetch::new(view), [None; prefetch::BATCH]);
            if reads.len() > 1 {
                for (place, (_, request, _)) in places.iter_mut().zip(reads.clone()) {
                    *place = request.get(1).map(|key| ahead.add_placed(db, key));
                }
                ahead.fetch();
            }
            for (known, (command, request, first)) in places.iter().zip(&mut reads) {
                if !self.allows(request.len()) {
                    return;
                }
                args.clear();
                args.extend(request.iter().map(|arg| &arg[..]));
                if !self.read_knowing(
                    view,
                    moment,
                    ReadTarget { db, known: *known },
                    command,
                    Args::new(&args, first),
                    out,
                ) {
                    return;
                }
                on_reply(out.written());
            }
        }
    }

    /// Like [`ReadRun::read`], for a long read with flash.
    fn read_in_round(
        &mut self,
        rounds: &mut ReadRounds<'_>,
        moment: &Moment,
        db: u16,
        command: &Command<Handler>,
        args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> bool {
        if let Handler::Script(script) = command.handler {
            return self.read_script(Source::Rounds(rounds), moment, db, script, args, out);
        }

        let mark = out.mark();
        let counts = moment.counts();
        if rounds.prepare_command(db, command, args.all())
            && let Some(is_answered) = rounds.run(|view| self.read(view, moment, db, command, args, out))
        {
            return is_answered;
        }

        // The member lacks the memory for its keys, and it may have stopped halfway.
        out.take_overflow();
        out.truncate(mark);
        moment.reset(counts);
        if !self.must() {
            return false;
        }

        out.replace(mark, &CmdError::NO_MEMORY_FOR_LOAD);
        self.answered += 1;
        true
    }

    fn read_knowing(
        &mut self,
        view: &View,
        moment: &Moment,
        ReadTarget { db, known }: ReadTarget<'_>,
        command: &Command<Handler>,
        args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> bool {
        if let Handler::Script(script) = command.handler {
            return self.read_script(Source::View(view), moment, db, script, args, out);
        }
        let arguments = args.all().len();
        if !self.allows(arguments) {
            return false;
        }
        let first = self.answered == 0 || self.whole;
        let must = self.must();
        let bytes = if first { self.budget.first_bytes } else { self.budget.bytes };
        let steps = view.steps_of(db, command, args.all()).saturating_add(steps_of_arguments(arguments));
        let all_steps = self.steps.saturating_add(steps);
        let written = out.written() - self.begin;
        if !must && (all_steps > self.budget.steps || written >= bytes) {
            return false;
        }
        let (mark, before) = (out.mark(), moment.counts());
        out.bound(self.begin.saturating_add(bytes));
        let seed = moment.seed.wrapping_add(self.answered.into());
        view.read_cx(moment, seed, db, command).knowing(known).run(command, args, out);
        self.end_read(must, bytes, steps, mark, before, moment, out)
    }

    /// Runs a script as a read. One that may write is only tried: see [`WRITES`] and [`NEEDS_LOG`].
    fn read_script(
        &mut self,
        source: Source<'_, '_>,
        moment: &Moment,
        db: u16,
        script: Script,
        mut args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> bool {
        let first = self.answered == 0 || self.whole;
        let must = self.must();
        let bytes = if first { self.budget.first_bytes } else { self.budget.bytes };
        let limit = source.view().script_work_limit();
        let left = self.budget.steps.saturating_sub(self.steps) / STEPS_PER_UNIT;
        let units = if must { limit } else { limit.min(left) };
        let is_long = args.all().get(1).is_some_and(|named| named.len() > LONG_SOURCE);
        if !must && (is_long || units == 0 || out.written() - self.begin >= bytes) {
            return false;
        }
        let (mark, before) = (out.mark(), moment.counts());
        out.bound(self.begin.saturating_add(bytes));
        let seed = moment.seed.wrapping_add(self.answered.into());
        let has_no_memory = !self.budget.may_need_memory;
        let room_of_member = || moment.switch.as_ref().and_then(|switch| switch.room.as_ref());
        let room = if must { ReadRoom::of_member(room_of_member()) } else { ReadRoom::Small };
        let calls = moment.begin_script();
        let mut reader = Reader { source, moment, seed, has_no_memory, calls, is_trial: units < limit, room };
        let mut reply = Vec::new();
        let scope = moment.enter_code_cache();
        // A tenant can make its small cache miss on every call.
        let mut loads = Loads::new(!must && scope.is_some());
        let ended = match Invocation::new(reader.view(), script, &mut args, &mut loads) {
            Err(error) if error == SLOW_CODE => return false,
            Err(error) if error == NO_SCRIPT && !self.whole => Ok((NEEDS_LOG, 0)),
            Err(error) => {
                out.fail(&error);
                Ok((&[][..], 0))
            }
            Ok(call) => {
                let mark_running = |is_running| {
                    if let Some(switch) = &moment.switch {
                        switch.set_running(is_running);
                    }
                };
                mark_running(true);
                let ended = call.run(&mut reader, db, seed, units, out.proto(), &mut reply);
                mark_running(false);
                ended.map(|work| (&reply[..], work))
            }
        };
        let steps = match ended {
            Ok((reply, work)) => {
                out.raw(reply);
                work.saturating_mul(STEPS_PER_UNIT)
            }
            Err(End::Writes) => {
                // The calls will be made again.
                reader.calls = ScriptCalls::default();
                out.raw(WRITES);
                0
            }
            Err(End::Budget) if units < limit => {
                moment.reset(before);
                return false;
            }
            Err(End::Room) if !must => {
                moment.reset(before);
                return false;
            }
            Err(end) => {
                out.fail(&end.into());
                0
            }
        };
        let is_kept = self.end_read(must, bytes, steps, mark, before, moment, out);
        if is_kept {
            moment.end_script(reader.calls);
        }
        is_kept
    }

    /// Keeps the reply of a read if it fits. Otherwise returns false, or replaces the reply by an error if it must be
    /// answered.
    #[expect(clippy::too_many_arguments, reason = "the state before the read")]
    fn end_read(
        &mut self,
        must: bool,
        bytes: usize,
        steps: u64,
        mark: Mark,
        before: [u64; 3],
        moment: &Moment,
        out: &mut ReplyBuf,
    ) -> bool {
        match out.take_overflow() {
            None => {}
            Some(_) if !must => {
                out.truncate(mark);
                moment.reset(before);
                return false;
            }
            Some(Overflow::Bound) => out.replace(mark, &CmdError::reply_too_large(bytes)),
            Some(Overflow::NoMemory) => out.replace(mark, &CmdError::NO_MEMORY_FOR_REPLY),
        }
        if steps > 0 {
            self.steps = self.steps.saturating_add(steps);
            moment.add_steps(steps);
        }
        self.answered += 1;
        true
    }

    /// Returns the number of answered reads.
    pub fn end(self, out: &mut ReplyBuf) -> u32 {
        out.bound(usize::MAX);
        self.answered
    }
}

/// Where a script that only reads finds its keys.
enum Source<'v, 'r> {
    View(&'v View),
    Rounds(&'v mut ReadRounds<'r>),
}

impl Source<'_, '_> {
    fn view(&self) -> &View {
        match self {
            Self::View(view) => view,
            Self::Rounds(rounds) => rounds.view(),
        }
    }
}

/// Runs the commands of a script that only reads.
struct Reader<'v, 'r> {
    source: Source<'v, 'r>,
    moment: &'v Moment,
    seed: u64,
    has_no_memory: bool,
    calls: ScriptCalls,
    is_trial: bool,
    room: ReadRoom,
}

impl Runner for Reader<'_, '_> {
    fn view(&self) -> &View {
        self.source.view()
    }

    fn user(&self) -> Option<Arc<StoredUser>> {
        self.moment.user.get().cloned()
    }

    fn now_us(&self) -> u64 {
        (self.moment.now_ms.max(self.view().now_ms) * 1000).max(self.view().script_us)
    }

    fn calls(&mut self) -> &mut ScriptCalls {
        &mut self.calls
    }

    fn is_trial(&self) -> bool {
        self.is_trial
    }

    fn has_no_memory(&self) -> bool {
        self.has_no_memory
    }

    fn is_killed(&self) -> bool {
        self.moment.switch.as_ref().is_some_and(|switch| switch.is_stopped())
    }

    fn hold(&mut self, bytes: usize) -> Result<(), End> {
        self.room.hold(bytes)
    }

    fn prepare(&mut self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> Result<(), End> {
        let Source::Rounds(rounds) = &mut self.source else { return Ok(()) };
        if rounds.prepare_command(db, command, args) { Ok(()) } else { Err(End::Headroom) }
    }

    fn run(
        &mut self,
        db: u16,
        command: &'static Command<Handler>,
        args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), End> {
        if !matches!(command.handler, Handler::Read(_)) {
            return Err(End::Writes);
        }
        self.seed = self.seed.wrapping_add(1);
        self.room.begin_call(out);
        let run = |view: &View| {
            view.read_cx(self.moment, self.seed, db, command).called_by_script(true).run(command, args, out)
        };
        match &self.source {
            Source::View(view) => run(view),
            Source::Rounds(rounds) => rounds.run(run).ok_or(End::Headroom)?,
        }
        self.room.end_call(out)
    }
}
