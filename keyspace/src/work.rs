//! Estimates the work of a command before it runs.
//!
//! Code that holds the keyspace's lock, or that applies entries on the consensus thread, needs this estimate first.
//! Work is counted in steps of about 100 ns: visiting an element, or reading or copying a kilobyte. The fixed cost of a
//! command is not counted. An estimate must have the right order of magnitude, and cost at most a lookup.
//!
//! Below [`level::MEASURED_WORK`], scripts pay these estimates. So those of the commands of that level must not change.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::base::args::is;
use crate::base::error::Corrupt;
use crate::base::level;
use crate::base::number::parse_int;
use crate::base::resp::read_command;
use crate::base::settings::Setting;
use crate::base::wire::Reader;
use crate::commands;
use crate::entry::{Commands, Entry, KeyList, Origin, Unit, encode_entry_at};
use crate::event_streams::EventStep;
use crate::item::Item;
use crate::sites::page::PageKey;
use crate::sites::{self, Kind};
use crate::spec::{self, Command, Group, Handler, Record, Wakes, Work, flag, key};
use crate::state::blocking::waiters::{self, Call};
use crate::state::db::{Place, Slots};
use crate::state::hidden::{SHADOWS, is_shadow};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::LinkStep;
use crate::state::prefetch::{self, Prefetch};
use crate::state::scripts::programs::{LOAD_STEPS, LONG_SOURCE};
use crate::state::shards::locks::ShardLock;
use crate::state::sites::shadows::cells_of;
use crate::state::view::View;
use crate::steps::Step;
use crate::types::stream::commands::merge::cells_of_moves;
use crate::types::stream::commands::sites::cells_of_acks;
use crate::types::value::ValueRef;

/// A command with more arguments, or a transaction with more watched keys, takes long in any case, and so does decoding
/// them.
const MANY_ARGUMENTS: usize = 20_000;
/// A larger entry takes long in any case: copying its values, or only estimating its commands.
const LARGE_ENTRY_BYTES: usize = 4 << 20;
/// The estimates of PUBLISH count simple patterns. Others take this many times as long.
const PATTERN_FACTOR: u64 = 10;
/// Parsing a user compares each rule with all earlier ones. The square of its size takes a step for this many.
const RULE_PAIRS: u64 = 512;
/// The steps to change a cell.
const CELL_STEPS: u64 = 8;
/// Up to this number, the arguments are part of the fixed cost of a command.
const FEW_ARGUMENTS: usize = 32;
/// The estimate prefetches the keys of units with up to this many commands. Longer units prefetch while they run: the
/// keys of many pipelines would push each other out of the CPU's caches before their turn.
pub(crate) const SHORT_UNIT: usize = 3;

/// The argument that is the first key of most commands.
fn first_key<'a>(args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let is_script = |name| commands::lookup(name).is_some_and(|command| matches!(command.handler, Handler::Script(_)));
    match *args {
        [name, _script, [b'1'..=b'9'], key, ..] if is_script(name) => Some(key),
        [_, key, ..] => Some(key),
        _ => None,
    }
}

/// The steps of handling this many arguments, whatever the command does with them.
pub(crate) fn steps_of_arguments(count: usize) -> u64 {
    count.saturating_sub(FEW_ARGUMENTS) as u64
}

/// The estimated work of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryWork {
    /// Arguments of all commands, and watched keys.
    pub arguments: u64,
    /// The highest number of arguments of a command, or of watched keys of a transaction.
    pub most_arguments: u64,
    /// Additional steps, without those of scripts; `u64::MAX` if unknown.
    pub steps: u64,
    /// A command runs a script, or may run one, which takes an unknown time.
    pub runs_script: bool,
}

impl EntryWork {
    fn add(&mut self, other: Self) {
        self.arguments += other.arguments;
        self.most_arguments = self.most_arguments.max(other.most_arguments);
        self.steps = self.steps.saturating_add(other.steps);
        self.runs_script |= other.runs_script;
    }

    /// Counts the arguments of a command, or the watched keys of a transaction. Returns false if they are too many to
    /// look at each: then the work is unknown.
    fn add_arguments(&mut self, count: usize) -> bool {
        self.arguments += count as u64;
        self.most_arguments = self.most_arguments.max(count as u64);
        let is_known = count <= MANY_ARGUMENTS;
        if !is_known {
            (self.steps, self.runs_script) = (u64::MAX, true);
        }
        is_known
    }
}

/// A command that [`View::prefetch`] has decoded.
pub(crate) struct Prefetched<'e> {
    db: u16,
    /// The position of its arguments.
    args: Range<usize>,
    /// The place of its first key.
    place: Option<Place<'e>>,
    /// See [`Commands::pass_command`].
    bytes_left: usize,
}

/// A command of a unit that is ready to run.
pub(crate) struct Decoded<'a, 'e> {
    pub(crate) db: u16,
    pub(crate) args: &'a [&'e [u8]],
    /// The place of its first key, if that was prefetched.
    pub(crate) place: Option<Place<'e>>,
}

/// Takes the next command from what [`View::prefetch`] has returned and left in `args`. Decodes it if that batch is
/// used up.
#[inline]
pub(crate) fn next_decoded<'a, 'e>(
    commands: &mut Commands<'e>,
    batch: &mut impl Iterator<Item = Prefetched<'e>>,
    args: &'a mut Vec<&'e [u8]>,
) -> Result<Option<Decoded<'a, 'e>>, Corrupt> {
    if let Some(next) = batch.next() {
        commands.pass_command(next.bytes_left)?;
        return Ok(Some(Decoded { db: next.db, args: &args[next.args], place: next.place }));
    }
    Ok(commands.next_command(args)?.map(|db| Decoded { db, args, place: None }))
}

impl View {
    /// Decodes the next batch of commands, and prefetches their keys. Overwrites `args` with all their arguments.
    pub(crate) fn prefetch<'e>(&self, mut commands: Commands<'e>, args: &mut Vec<&'e [u8]>) -> Vec<Prefetched<'e>> {
        let (mut ahead, mut batch) = (Prefetch::for_writes(self), Vec::with_capacity(prefetch::BATCH));
        args.clear();
        while batch.len() < prefetch::BATCH && args.len() < MANY_ARGUMENTS {
            let start = args.len();
            // Damaged bytes are reported when they are applied.
            let Ok(Some(db)) = commands.append_command(args) else { break };
            let place = first_key(&args[start..]).map(|key| ahead.add_placed(db, key));
            batch.push(Prefetched { db, args: start..args.len(), place, bytes_left: commands.bytes_left() });
        }
        ahead.fetch();
        batch
    }

    /// The steps of a call. `args` starts with the name.
    pub fn steps_of(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        self.steps_of_handler(db, command, args).saturating_add(self.steps_of_cells(db, command, args))
    }

    /// The steps to turn a write into cells, if the tenant has sites.
    #[inline]
    fn steps_of_cells(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        if self.sites.is_some() && matches!(command.handler, Handler::Write(_)) {
            CELL_STEPS.saturating_mul(self.cells_of_write(db, command, args))
        } else {
            0
        }
    }

    /// About how many cells a write changes. One that replaces or removes a key changes all of them.
    #[inline(never)]
    fn cells_of_write(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        /// The least size of a cell.
        const CELL_BYTES: u64 = 2;
        let meta = &command.meta;
        if meta.group == Group::Server {
            return self.shadows.iter().map(Slots::stored_bytes).sum::<u64>() / CELL_BYTES;
        }
        let keys = spec::keys_of(meta, args).unwrap_or_default();
        if let ("ltrim", [_, key, first, last]) = (meta.name, args)
            && let Some(ValueRef::List(list)) = self.value(db, key)
            && let Some((first, last)) = parse_int(first).zip(parse_int(last))
            && self.dbs[usize::from(db)].get(self.place(key)).is_some_and(|item| !item.is_expired(self.now_ms))
        {
            return (list.len() - list.positions(first, last).len()) as u64;
        }
        let has = |wanted: u32| keys.iter().any(|(_, flags)| flags & wanted != 0);
        let may_be_whole = has(key::OW | key::RM)
            || matches!(meta.group, Group::Generic | Group::String) && !matches!(meta.record, Record::Expiry)
            || has(key::DELETE) && meta.flags & (flag::FAST | flag::BLOCKING) == 0 && !matches!(meta.work, Work::Of(_));
        let cells_of_key = |(at, _): &(usize, u32)| {
            let place = self.place(args[*at]);
            let item = self.dbs.get(usize::from(db)).and_then(|slots| slots.get(place));
            let is_whole = item.is_some_and(|item| may_be_whole || item.due_at() <= self.now_ms);
            // A consumer group follows its key.
            let group = args.get(at + 1).filter(|_| meta.group == Group::Stream);
            let acked = group.and_then(|group| cells_of_acks(self, db, args[*at], group)).unwrap_or(0);
            self.shadow(db, place).filter(|_| is_whole).map_or(acked, Item::elements) as u64
        };
        keys.iter().map(cells_of_key).sum::<u64>().saturating_add(self.steps_of_handler(db, command, args))
    }

    /// The steps to cancel the cells of keys that expire or are evicted, and to collect tombstones.
    fn steps_of_removals(&self, mut keys: KeyList<'_>) -> Result<u64, Corrupt> {
        let mut cells = 0;
        while let Some((db, key)) = keys.next_key()? {
            cells += match is_shadow(db) {
                true => {
                    let cells = cells_of(self.shadow(db - SHADOWS, self.place(key)));
                    // Deleted cells go by the page.
                    cells.end() - cells.tombstones().start + (cells.records().len() - cells.end()) / 512
                }
                false => self.shadow(db, self.place(key)).map_or(0, Item::elements),
            };
        }
        Ok(CELL_STEPS * cells as u64)
    }

    /// The steps to merge a page. `None` if it is invalid, too large to look at each key, or follows held parts.
    fn steps_of_merge(&self, page: &[u8]) -> Option<u64> {
        const FEW_BYTES: usize = 16 << 10;
        let open = self.open_page(Some(page).filter(|page| page.len() <= FEW_BYTES)?, u64::MAX).ok()?;
        let keys = open.head.follows.is_none().then_some(open.keys)?;
        let steps_of_key = |PageKey { db, key, cells: incoming, .. }: &PageKey<'_>| {
            let cells = cells_of(self.shadow(*db, self.place(key)));
            let data = cells.rank(Kind::Expiry, &[]);
            let (is_mixed, is_copied) = cells.visible_kind().map_or((false, false), |visible| {
                let is_other = |(kind, ..): &(Kind, _, _)| *kind != visible && *kind < Kind::Expiry;
                let is_logged = visible <= Kind::List && self.settings.get(Setting::ChangeLog) != 0;
                (
                    cells.positions(visible).len() < data || incoming.iter().any(is_other),
                    visible.is_whole() || is_logged,
                )
            });
            let moved = match self.value(*db, key) {
                Some(ValueRef::Stream(stream)) => cells_of_moves(stream, &cells, incoming),
                _ => 0,
            };
            let has_paths = cells.positions(Kind::Json).len() > 1;
            // A merge reads and writes each cell. If the visible type changes, that includes all cells of both types.
            2 * CELL_STEPS * (incoming.len() + moved + if is_mixed || has_paths { data } else { 0 }) as u64
                + if is_mixed || is_copied { self.steps_of_value(*db, key) } else { 0 }
        };
        Some(keys.iter().map(steps_of_key).sum::<u64>() + page.len() as u64 / 64)
    }

    fn steps_of_handler(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        match command.meta.work {
            Work::Constant | Work::Arguments | Work::Grows => 0,
            Work::Values => self.steps_of_values(db, command, args),
            Work::Keys => self.dbsize(db),
            Work::Creates(steps) => steps(args),
            Work::Of(steps) => steps(self, db, args),
        }
    }

    fn steps_of_values(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        let keys = spec::keys_of(&command.meta, args).unwrap_or_default();
        keys.iter().map(|(at, _)| self.steps_of_value(db, args[*at])).sum()
    }
}

impl KeyspaceState {
    /// The steps of a step of a shard, without those of the part that it runs.
    fn steps_of_step(&self, step: &Step<'_>) -> u64 {
        let records = |slots: Option<&Slots>| 10 * slots.map_or(0, Slots::len);
        let cells =
            |db, key| self.sites().and_then(|_| self.shadow(db, self.place(key))).map_or(0, Item::elements) as u64;
        let of_key = |key| {
            (0..self.databases()).map(|db| self.steps_of_value(db, key) + CELL_STEPS * cells(db, key)).sum::<u64>()
        };
        match step {
            // It may record whole keys.
            Step::TakeLock(_, lock, _) | Step::TakeLockIfSmall { lock, .. }
                if lock.gathers && self.shadow_state.unrecorded.is_some() =>
            {
                u64::MAX
            }
            Step::TakeLock(_, ShardLock { list_ends: Some(ends), .. }, keys) => {
                20 * u64::from(*ends) * keys.len() as u64
            }
            Step::TakeLock(_, lock, keys) | Step::TakeLockIfSmall { lock, keys, .. } => {
                keys.iter().copied().map(of_key).sum::<u64>() + lock.part.len() as u64 / 16
            }
            // Commands can do much more with a value than to decode it.
            Step::Decide(.., values) => values.iter().map(|values| values.len() as u64).sum(),
            Step::Commit(_, decision) if self.sites.is_some() => decision.changes.len() as u64,
            Step::Commit(_, decision) => decision.changes.len() as u64 / 8,
            Step::Colocate(_) => u64::MAX,
            Step::Stage(.., piece) => piece.len() as u64 / 64,
            Step::Collect { .. } | Step::Append(_) => self.outbox_bytes() / 64,
            Step::ClearRecords => records(Some(&self.records)),
            Step::Release(_) => records(Some(&self.records)) + 10 * self.waiting.len() as u64,
            Step::Adopt(adoption) => {
                let incoming = self.parcel.as_ref().and_then(|parcel| parcel.records(self.dbs.len()));
                records(incoming) + adoption.definitions.len() as u64
            }
            Step::Drop(_) => 5 * self.watch_marks() as u64,
            Step::Found(..) | Step::Lock(..) | Step::Abort(_) | Step::Forget(_) => 0,
        }
    }

    /// The steps of the blocking calls that run because of a write.
    fn steps_of_calls(&self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        if self.waiters.is_empty() || !matches!(command.handler, Handler::Write(_)) {
            return 0;
        }
        match command.meta.wakes {
            Wakes::Any => return u64::MAX,
            Wakes::Pops if command.meta.group == Group::Stream => return 0,
            Wakes::Pops | Wakes::Readers => {}
        }
        let keys = spec::keys_of(&command.meta, args).unwrap_or_default();
        let steps = keys.iter().map(|(at, flags)| {
            let elements = if flags & key::OW == 0 { args.len() } else { usize::MAX };
            self.waiters.steps(db, args[*at], elements)
        });
        if self.users.version > 0 && keys.iter().any(|(at, _)| self.may_check_calls_again(db, args[*at])) {
            return u64::MAX;
        }
        // All readers of a stream get the new entry.
        let copied = args.iter().map(|arg| arg.len() as u64).sum::<u64>() / (16 << 10);
        steps.sum::<u64>().saturating_mul(1 + copied)
    }

    /// Whether a call has waited for a key since before the last change of the users. Its new permissions may take long
    /// to check.
    fn may_check_calls_again(&self, db: u16, key: &[u8]) -> bool {
        let Some(call) = self.waiters.oldest_call(db, key) else { return false };
        let bytes = waiters::encoded(call);
        Call::read(&bytes)
            .is_ok_and(|call| call.admission.user.is_some() && call.admission.version < self.users.version)
    }

    /// The steps of a link's commands, if these are few and simple.
    fn steps_of_link(&self, shard: usize, mut bytes: &[u8]) -> Option<u64> {
        const FEW_BYTES: usize = 16 << 10;
        let is_simple = bytes.len() <= FEW_BYTES && self.link_items.is_empty() && self.waiters.is_empty();
        let mut db = self.link().filter(|link| is_simple && !link.is_loading)?.positions.get(shard)?.db;
        let (mut args, mut steps) = (Vec::new(), bytes.len() as u64 / 8);
        while let Ok(size) = read_command(bytes, &mut args) {
            match (commands::lookup_full(&args), &args[..]) {
                (Ok((command, _)), _) => match (command.handler, command.meta.work) {
                    (Handler::Script(_), _) | (_, Work::Grows | Work::Creates(_)) => return None,
                    _ => steps = steps.saturating_add(self.steps_of(db, command, &args)),
                },
                (Err(_), [name, number]) if is(name, "select") => db = u16::try_from(parse_int(number)?).ok()?,
                (Err(_), _) => {}
            }
            bytes = &bytes[size..];
        }
        Some(steps)
    }

    /// See [`Keyspace::work_of_entry`](crate::Keyspace::work_of_entry). `has_reader` returns whether a client waits for
    /// the replies to a unit.
    pub(crate) fn work_of_entry(
        &self,
        entry: &[u8],
        has_reader: &dyn Fn(Option<Origin>) -> bool,
    ) -> Result<EntryWork, Corrupt> {
        if entry.len() > LARGE_ENTRY_BYTES {
            return Ok(EntryWork { steps: u64::MAX, runs_script: true, ..EntryWork::default() });
        }
        let mut entry = Entry::open(entry, level::LEVEL)?;
        let mut work = EntryWork::default();
        let (mut grows, mut looks) = (false, false);
        let mut args = Vec::with_capacity(16);
        let mut ahead = Prefetch::for_writes(&self.view);
        while let Some((origin, unit)) = entry.next_unit()? {
            if let Unit::Step(step) = unit {
                work.steps = work.steps.saturating_add(self.steps_of_step(&step));
                let stored =
                    if let Step::Decide(id, ..) | Step::Commit(id, _) = *step { self.lock_of(id) } else { None };
                let units = match (&*step, &stored) {
                    (_, Some(bytes)) => ShardLock::read(&mut Reader::new("lock", bytes))?.units()?,
                    // It may run its part as a trial.
                    (Step::TakeLock(_, lock, _), _) if entry.ceiling.is_some() && !lock.gathers => lock.units()?,
                    (Step::TakeLock(_, lock, _), _) if self.needs_trial_of_limits(lock)? => lock.units()?,
                    (Step::TakeLock(_, lock, _), _) if self.follows() && lock.slots.is_none() => lock.units()?,
                    _ => continue,
                };
                let mut alone = BytesMut::new();
                let units: Vec<Bytes> = units.into_iter().map(|(_, unit)| Bytes::copy_from_slice(unit)).collect();
                encode_entry_at(self.level, entry.stamp, &units, &mut alone);
                work.add(self.work_of_entry(&alone, &|_| has_reader(origin))?);
                continue;
            }
            if let Unit::Script(_) = unit {
                work.steps = work.steps.saturating_add(LOAD_STEPS);
            }
            if let Unit::Acknowledge { owner, .. }
            | Unit::Cancel { owner, .. }
            | Unit::Close { owner, .. }
            | Unit::Open { owner, .. } = unit
            {
                work.steps = work.steps.saturating_add(self.waiters.outcomes.steps(owner));
            }
            work.steps = work.steps.saturating_add(match &unit {
                Unit::Subscribers(report) => self.steps_of_report(report),
                Unit::Link {
                    step: LinkStep::Commands { shard, bytes, .. } | LinkStep::Routed { shard, bytes, .. },
                    ..
                } => {
                    looks = true;
                    self.steps_of_link(*shard, bytes).unwrap_or(u64::MAX)
                }
                Unit::Link { .. } => u64::MAX,
                Unit::Events(step) => match **step {
                    // A batch can serve any of the waiting calls.
                    EventStep::Deliver { events, .. } => events.len() as u64 / 8 + 10 * self.waiting.len() as u64,
                    EventStep::Confirm { ref receipts, .. } => 20 * receipts.len() as u64,
                },
                Unit::Expire(keys) | Unit::Evict(_, keys) if self.sites.is_some() => {
                    self.steps_of_removals(keys.clone())?
                }
                Unit::Evict(_, keys) => 10 * keys.len() as u64,
                Unit::Watch(step) => 10 * step.len() as u64,
                Unit::Site(step) => match **step {
                    // A page can serve any of the waiting calls.
                    sites::Step::Merge { page, .. } => {
                        self.steps_of_merge(page).map_or(u64::MAX, |steps| steps + 10 * self.waiting.len() as u64)
                    }
                    sites::Step::Record => u64::MAX,
                    _ => 0,
                },
                // A later unit may serve calls, whose permissions are then checked again.
                Unit::Users(..) if entry.len() > 0 && !self.waiters.is_empty() => u64::MAX,
                Unit::Users(_, change) => {
                    let sizes = change.users.iter().map(|(_, definition)| definition.len() as u64);
                    sizes.map(|bytes| bytes + bytes * bytes / RULE_PAIRS).sum::<u64>()
                        + 2 * self.users.by_name.len() as u64
                }
                _ => 0,
            });
            let (Unit::Commands(mut commands) | Unit::Call(_, mut commands)) = unit else { continue };
            if !work.add_arguments(commands.watches()) {
                return Ok(work);
            }
            let is_short = commands.len() <= SHORT_UNIT;
            let runs_reads = self.level >= level::CHARGED_READS || commands.admission.idempotency_key.is_some();
            loop {
                if !work.add_arguments(commands.next_arguments()?) {
                    return Ok(work);
                }
                let Some(db) = commands.next_command(&mut args)? else { break };
                let Ok((command, first_arg)) = commands::lookup_full(&args) else { continue };
                if is_short && let Some(key) = first_key(&args) {
                    ahead.add(db, key);
                }
                // Most pipelines repeat one command. These add nothing to the estimate but their arguments.
                let is_constant = match (command.handler, command.meta.work) {
                    (Handler::Write(_), Work::Constant | Work::Arguments) => {
                        self.waiters.is_empty() && self.sites.is_none()
                    }
                    (handler, _) => matches!(handler, Handler::Script(_)),
                };
                if is_constant && !is_short && first_arg == 1 {
                    work.arguments += (commands.pass_alike(&args)? * args.len()) as u64;
                }
                if let Handler::Script(_) = command.handler {
                    (grows, work.runs_script) = (true, true);
                    if args[1].len() > LONG_SOURCE {
                        work.steps = work.steps.saturating_add(LOAD_STEPS);
                    }
                    continue;
                }
                work.steps = work.steps.saturating_add(self.steps_of_calls(db, command, &args));
                work.steps = work.steps.saturating_add(self.steps_of_cells(db, command, &args));
                let steps = match (command.handler, command.meta.work) {
                    (Handler::Write(_), Work::Constant | Work::Arguments) => continue,
                    (Handler::Write(_), Work::Grows) => {
                        grows = true;
                        continue;
                    }
                    (Handler::Write(_), Work::Creates(steps)) => {
                        grows = true;
                        work.steps = work.steps.saturating_add(steps(&args));
                        continue;
                    }
                    (Handler::Write(_), _) => self.steps_of_handler(db, command, &args),
                    (Handler::Publish(_), _) => self.steps_of(db, command, &args).saturating_mul(PATTERN_FACTOR),
                    // The read runs here in any case: no budget limits its work.
                    (Handler::Read(_), _) if runs_reads || has_reader(origin) => {
                        self.steps_of(db, command, &args).max(self.steps_of_values(db, command, &args))
                    }
                    (Handler::Read(_) | Handler::Script(_) | Handler::Container, _) => continue,
                };
                looks |= steps > 0;
                work.steps = work.steps.saturating_add(steps);
            }
        }
        ahead.fetch();
        if grows && looks {
            work.steps = u64::MAX;
        }
        Ok(work)
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::base::reply::Proto;
    use crate::entry::{self, Stamp, UnitHead, UnitKind, Watch};
    use crate::{Budget, Keyspace, Moment};

    /// The last of the watched keys is damaged, so that looking at all of them fails.
    #[test]
    fn many_watched_keys_are_counted_without_a_look_at_each() {
        let watches = vec![Watch { db: 0, key: Bytes::from_static(b"key"), revision: 0 }; MANY_ARGUMENTS + 1];
        let head = UnitHead { kind: UnitKind::Transaction, proto: Proto::Resp2, watches: &watches };
        let get: [&[u8]; 2] = [b"get", b"key"];
        let unit = entry::encode_unit(head, std::iter::once((0, &get[..])));
        let damaged = unit.slice(..unit.len() - 20);
        let mut bytes = BytesMut::new();
        entry::encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, std::slice::from_ref(&damaged), &mut bytes);
        let keyspace = Keyspace::new(16, [0, 0]);
        let work = keyspace.work_of_entry(&bytes, Default::default()).unwrap();
        assert_eq!((work.arguments, work.steps), (watches.len() as u64, u64::MAX));
        let read = |must| {
            let budget = Budget { steps: 1000, bytes: 1000, first_bytes: 1000, must, may_need_memory: true };
            keyspace.read_unit(&Moment::new(1, 1), &damaged, budget)
        };
        assert_eq!(read(false).unwrap().0, 0);
        assert!(read(true).is_err());
    }

    #[test]
    fn a_pipeline_has_the_work_of_its_commands() {
        let long = format!("SET k {}", "v".repeat(200));
        let lines = [
            "SET a 1",
            "SET b 2",
            &long,
            "SET c 3",
            "SET d 4 NX",
            "SET e 5",
            "SETRANGE f 9999999 x",
            "SET g 6",
            "SET h 7",
        ];
        let commands = lines.map(|line| line.split(' ').collect::<Vec<_>>());
        let work_in_units_of = |size| {
            let head = || UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
            let units =
                commands.chunks(size).map(|unit| entry::encode_unit(head(), unit.iter().map(|args| (0, &args[..]))));
            let mut bytes = BytesMut::new();
            entry::encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &units.collect::<Vec<_>>(), &mut bytes);
            Keyspace::new(16, [0, 0]).work_of_entry(&bytes, Default::default()).unwrap()
        };
        assert_eq!(work_in_units_of(1).arguments, 29);
        assert_eq!(work_in_units_of(lines.len()), work_in_units_of(1));
    }

    #[test]
    fn every_command_of_variable_cost_has_an_estimate() {
        let all = commands::table().iter().copied().flatten();
        let all = all.flat_map(|command| std::iter::once(command).chain(command.subcommands));
        for command in all.filter(|command| !matches!(command.handler, Handler::Container)) {
            let named = !matches!(command.meta.work, Work::Constant);
            assert!(named || command.meta.complexity == "O(1)", "{} needs a `work`", command.meta.name);
        }
    }
}
