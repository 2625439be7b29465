//! The blocking calls that wait, with their clients and keys, in order of arrival.
//!
//! They are replicated state, so that every member serves them in the same order, and the next leader knows them too.
//! The state is a trie of items like those of a database ([`View::waiting`](crate::state::view::View)), so checkpoints,
//! snapshots and digests treat it like keys. Three kinds of items are in it:
//!
//! * a member: a [`CallOwner`]. Calls and writes of another epoch are rejected ([`CallId`]);
//! * a call: its arguments. The revision of its item is its position in the order of arrival;
//! * the outcome of a call, until its member has it ([`crate::state::blocking::outcomes`]).
//!
//! [`Waiters`] is derived from these items: it finds the calls that wait for a key.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut, Bytes};

use crate::base::admission::Admission;
use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::Proto;
use crate::base::wire::{self, Reader};
use crate::effects::event;
use crate::item::Item;
use crate::state::blocking::notifiers::Notifiers;
use crate::state::blocking::outcomes::{KeptOutcome, OutcomeKey, Outcomes};
use crate::state::db::Slot;
use crate::state::view::View;
use crate::trie::Keyed;

/// Memory that the calls of one member may take, and those of all members. No group can have this many clients that
/// wait for a few keys each; the limits keep calls with very many keys from filling the memory of every member.
const OWNER_BYTES: usize = 64 << 20;
const ALL_BYTES: usize = 256 << 20;
/// Maximum size of a call. It also bounds the work of a write that serves it.
const CALL_BYTES: usize = 1 << 20;
/// Larger calls may take only half of the memory, so that a few clients cannot keep all others from waiting.
const LARGE_CALL: usize = 16 << 10;
/// Approximate memory of a call, and of a key that it waits for, in [`Waiters`].
const CALL_HEAD: usize = 300;
const KEY_HEAD: usize = 100;
/// The work of running a call, in the steps of `work.rs`, without its arguments.
const CALL_STEPS: u64 = 10;

const TOO_LARGE: CmdError =
    CmdError::fixed("ERR a blocking command may have at most 1 MB of arguments; nothing was done");
const TOO_MANY: CmdError = CmdError::fixed(
    "ERR the blocked clients use all memory that is reserved for them; nothing was done, try again later",
);

/// Names a blocking call. No two calls have the same owner and number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallId {
    /// The incarnation of the member that holds the client.
    pub owner: u128,
    /// The epoch in which the member proposed the call. If a member does not know whether a call is in the log, it
    /// opens a new epoch. After that, the call has either run or can never run.
    pub epoch: u64,
    /// The number that the member gave to the call.
    pub number: u64,
}

/// A member that sends blocking calls or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallOwner {
    /// Its incarnation.
    pub id: u128,
    /// Its current epoch.
    pub epoch: u64,
    /// Its calls are skipped, because the leader has lost the connection to it.
    pub is_suspended: bool,
    /// Some of its calls wait, or the group holds elements for them. Not stored with the others.
    pub has_calls: bool,
}

impl CallOwner {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        wire::put_u64(&mut out, self.epoch);
        out.put_u8(u8::from(self.is_suspended));
        out
    }

    pub(super) fn read(id: u128, bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("owner of waiting calls", bytes);
        let (epoch, is_suspended) = (reader.u64()?, reader.u8()? != 0);
        reader.end()?;
        Ok(Self { id, epoch, is_suspended, has_calls: false })
    }
}

/// The condition that a blocking command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The type of value, as one of [`event`](crate::effects::event).
    pub kind: u16,
    /// 0: no limit.
    pub timeout_ms: u64,
    /// Run the command again even if its key was removed or has another type now.
    pub on_removal: bool,
    /// These replace the last arguments of the command when it runs again: `$` of XREAD stands for the last id at the
    /// time of the call.
    pub last_args: Vec<Vec<u8>>,
}

impl Wait {
    /// Waits until a key holds a value of this type.
    pub fn until(kind: u16, timeout_ms: u64) -> Self {
        Self { kind, timeout_ms, on_removal: false, last_args: Vec::new() }
    }
}

/// A call that waits, as its item stores it.
pub(crate) struct Call<'a> {
    pub(crate) db: u16,
    pub(crate) proto: Proto,
    pub(crate) admission: Admission<'a>,
    pub(crate) kind: u16,
    pub(crate) on_removal: bool,
    /// It never runs, and a condition follows each key ([`crate::state::blocking::notifiers`]).
    pub(crate) notifies: bool,
    pub(crate) timeout_ms: u64,
    /// The arguments that are keys to wait for.
    pub(crate) keys: Vec<usize>,
    pub(crate) args: Vec<&'a [u8]>,
}

impl<'a> Call<'a> {
    /// A call that does not wait.
    pub(crate) fn new(db: u16, proto: Proto, admission: Admission<'a>, args: &[&'a [u8]]) -> Self {
        let (keys, args) = (Vec::new(), args.to_vec());
        Self { db, proto, admission, kind: 0, on_removal: false, notifies: false, timeout_ms: 0, keys, args }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Effects keep this buffer, so it must not double.
        let head = 64 + self.admission.user.map_or(0, <[u8]>::len) + 4 * self.keys.len();
        let mut out = Vec::with_capacity(head + self.args.iter().map(|arg| arg.len() + 4).sum::<usize>());
        wire::put_u64(&mut out, u64::from(self.db));
        self.admission.put(self.proto, &mut out);
        wire::put_u64(&mut out, u64::from(self.kind));
        out.put_u8(u8::from(self.on_removal) | u8::from(self.notifies) << 1);
        wire::put_u64(&mut out, self.timeout_ms);
        wire::put_len(&mut out, self.keys.len());
        self.keys.iter().for_each(|at| wire::put_len(&mut out, *at));
        wire::put_len(&mut out, self.args.len());
        self.args.iter().for_each(|arg| wire::put_bytes(&mut out, arg));
        out
    }

    pub(crate) fn read(bytes: &'a [u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("waiting call", bytes);
        let db = reader.u16()?;
        let (proto, admission) = Admission::read(&mut reader)?;
        let kind = reader.u16()?;
        let (on_removal, notifies) = match reader.u8()? {
            flags @ 0..4 => (flags & 1 != 0, flags & 2 != 0),
            _ => return Err(reader.corrupt("unknown flags")),
        };
        let timeout_ms = reader.u64()?;
        let keys = (0..reader.count(1)?).map(|_| reader.u64().map(|at| at as usize)).collect::<Result<Vec<_>, _>>()?;
        let args = (0..reader.count(1)?).map(|_| reader.bytes()).collect::<Result<Vec<_>, _>>()?;
        reader.end()?;
        if keys.iter().any(|at| *at >= args.len().saturating_sub(usize::from(notifies))) {
            return Err(reader.corrupt("a key outside the arguments"));
        }
        Ok(Self { db, proto, admission, kind, on_removal, notifies, timeout_ms, keys, args })
    }

    /// The keys of a notifying call, each with its condition. None for other calls.
    pub(crate) fn conditions(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.keys.iter().filter(|_| self.notifies).map(|at| (self.args[*at], self.args[at + 1]))
    }

    /// The keys to wait for, each once.
    fn distinct_keys(&self) -> BTreeSet<&'a [u8]> {
        self.keys.iter().map(|at| self.args[*at]).collect()
    }

    /// The type of value that it can use; [`ANY`] if it runs again whatever happens to its key.
    fn awaited(&self) -> u16 {
        if self.on_removal { ANY } else { self.kind }
    }

    /// Whether it can find nothing although its key has a value of the right type: the entries of a stream remain.
    fn can_fail(&self) -> bool {
        self.kind == event::STREAM
    }

    fn steps(&self) -> u64 {
        CALL_STEPS + 2 * self.args.len() as u64 + self.args.iter().map(|arg| arg.len() as u64).sum::<u64>() / 1024
    }

    /// The memory that it takes, with `content` bytes in its item.
    pub(super) fn weight(&self, content: usize) -> usize {
        content + CALL_HEAD + self.distinct_keys().len() * KEY_HEAD
    }

    /// The copies of its keys in the queues. They count for a quota, but not for the older limits on [`Call::weight`].
    pub(super) fn key_bytes(&self) -> usize {
        self.keys.iter().map(|at| self.args[*at].len()).sum()
    }
}

/// Stands for all types of values, and for a missing key.
const ANY: u16 = 0;

/// The key of a member's item.
pub(super) fn owner_key(owner: u128) -> [u8; 16] {
    owner.to_be_bytes()
}

/// The key of a call's item.
pub(super) fn call_key(owner: u128, number: u64) -> Vec<u8> {
    [&owner_key(owner)[..], &number.to_be_bytes()].concat()
}

/// Owner and number of an item; no number for a member's own item.
fn parse_key(key: &[u8]) -> Option<(u128, Option<u64>)> {
    let (owner, rest) = key.split_first_chunk::<16>()?;
    let number = if rest.is_empty() { None } else { Some(u64::from_be_bytes(rest.try_into().ok()?)) };
    Some((u128::from_be_bytes(*owner), number))
}

/// The content of an item: an encoded [`Call`], or an epoch.
pub(super) fn content(item: &Item) -> Option<std::borrow::Cow<'_, [u8]>> {
    Some(item.as_str()?.whole())
}

/// The calls that wait for a key.
#[derive(Default)]
struct Queue {
    /// [`Call::awaited`] and order of arrival.
    calls: BTreeSet<(u16, u64)>,
    /// The work of running all calls that can run repeatedly without a result.
    steps: u64,
    /// The key is in [`Waiters::ready`].
    is_ready: bool,
}

impl Queue {
    /// The next call after `last` that waits for this.
    fn next(&self, awaited: u16, last: u64) -> Option<u64> {
        self.calls.range((awaited, last + 1)..=(awaited, u64::MAX)).next().map(|(_, order)| *order)
    }
}

#[derive(Default)]
struct Member {
    epoch: u64,
    is_suspended: bool,
    bytes: usize,
}

/// The waiting calls by key and by order of arrival. Derived from their items.
#[derive(Default)]
pub(crate) struct Waiters {
    calls: BTreeMap<u64, Item>,
    queues: BTreeMap<u16, BTreeMap<Box<[u8]>, Queue>>,
    members: BTreeMap<u128, Member>,
    bytes: usize,
    key_bytes: usize,
    /// Keys whose calls have to run again, in the order in which they became ready.
    ready: VecDeque<(u16, Box<[u8]>)>,
    pub(crate) outcomes: Outcomes,
    /// These calls are in no queue above.
    pub(crate) notifiers: Notifiers,
}

impl Waiters {
    /// All calls, in their order of arrival.
    pub(crate) fn all_calls(&self) -> Vec<Item> {
        self.calls.values().cloned().collect()
    }

    /// Owner and number of the call at a position in the order of arrival.
    pub(super) fn id_at(&self, order: u64) -> Option<(u128, u64)> {
        self.calls.get(&order).map(id_of)
    }

    /// Builds the index.
    pub(crate) fn of(items: &Slot) -> Result<Self, Corrupt> {
        let mut waiters = Self::default();
        for (_, item) in items.iter() {
            match OutcomeKey::of(item) {
                Some(key) => {
                    Call::read(&KeptOutcome::of(item)?.call)?;
                    waiters.outcomes.add(key, item);
                }
                None => waiters.add(item)?,
            }
        }
        Ok(waiters)
    }

    pub(super) fn add(&mut self, item: &Item) -> Result<(), Corrupt> {
        let corrupt = Corrupt::Bytes { what: "waiting call", why: "key" };
        let content = content(item).ok_or(corrupt)?;
        let (owner, number) = parse_key(item.key()).ok_or(corrupt)?;
        if number.is_none() {
            self.set_owner(CallOwner::read(owner, &content)?);
            return Ok(());
        }
        let call = Call::read(&content)?;
        let order = item.revision();
        if !self.member(item).is_suspended {
            self.enqueue(&call, order);
        }
        let bytes = call.weight(content.len());
        self.bytes += bytes;
        self.key_bytes += call.key_bytes();
        self.member(item).bytes += bytes;
        self.calls.insert(order, item.clone()).map_or(Ok(()), |_| Err(corrupt))
    }

    fn set_owner(&mut self, owner: CallOwner) {
        let member = self.members.entry(owner.id).or_default();
        member.epoch = owner.epoch;
        if std::mem::replace(&mut member.is_suspended, owner.is_suspended) == owner.is_suspended {
            return;
        }
        for item in self.calls_of(owner.id) {
            let Some(content) = content(&item) else { continue };
            let Ok(call) = Call::read(&content) else { continue };
            if owner.is_suspended {
                self.dequeue(&call, item.revision());
            } else {
                self.enqueue(&call, item.revision());
            }
        }
        if !owner.is_suspended {
            self.signal_calls_of(owner.id);
        }
    }

    /// The calls of a member were skipped, so any of their keys may be ready.
    pub(crate) fn signal_calls_of(&mut self, owner: u128) {
        for item in self.calls_of(owner) {
            let Some(content) = content(&item) else { continue };
            let Ok(call) = Call::read(&content) else { continue };
            call.distinct_keys().into_iter().for_each(|key| self.mark(call.db, key, false));
        }
    }

    fn enqueue(&mut self, call: &Call<'_>, order: u64) {
        if call.notifies {
            return self.notifiers.add(call.db, call.conditions(), order);
        }
        for key in call.distinct_keys() {
            let queues = self.queues.entry(call.db).or_default();
            let queue = match queues.get_mut(key) {
                Some(queue) => queue,
                None => queues.entry(key.into()).or_default(),
            };
            queue.calls.insert((call.awaited(), order));
            queue.steps += if call.can_fail() { call.steps() } else { 0 };
        }
    }

    fn dequeue(&mut self, call: &Call<'_>, order: u64) {
        if call.notifies {
            return self.notifiers.remove(call.db, call.conditions(), order);
        }
        let Some(queues) = self.queues.get_mut(&call.db) else { return };
        for key in call.distinct_keys() {
            if let Some(queue) = queues.get_mut(key)
                && queue.calls.remove(&(call.awaited(), order))
            {
                queue.steps -= if call.can_fail() { call.steps() } else { 0 };
                if queue.calls.is_empty() {
                    queues.remove(key);
                }
            }
        }
    }

    fn member(&mut self, item: &Item) -> &mut Member {
        let owner = parse_key(item.key()).map_or(0, |(owner, _)| owner);
        self.members.entry(owner).or_default()
    }

    pub(super) fn remove(&mut self, item: &Item) {
        let Some(content) = content(item) else { return };
        let Ok(call) = Call::read(&content) else { return };
        let order = item.revision();
        let was_indexed = self.calls.remove(&order).is_some();
        debug_assert!(was_indexed, "invariant: the index has each waiting call under its revision ({order})");
        if !was_indexed {
            return;
        }

        let bytes = call.weight(content.len());
        self.bytes -= bytes;
        self.key_bytes -= call.key_bytes();
        self.member(item).bytes -= bytes;
        self.dequeue(&call, order);

        debug_assert!(
            !self.calls.is_empty() || (self.bytes == 0 && self.key_bytes == 0),
            "invariant: without waiting calls, no bytes count for them"
        );
        debug_assert!(
            !self.calls.is_empty() || self.queues.values().all(|queues| queues.is_empty()),
            "invariant: only waiting calls are in the queue of a key"
        );
    }

    /// Forgets a member without calls.
    pub(super) fn remove_member(&mut self, owner: u128) {
        let member = self.members.remove(&owner);
        debug_assert!(
            member.is_none_or(|member| member.bytes == 0),
            "invariant: a member's calls end before it is removed"
        );
    }

    /// The current epoch of a member.
    pub(crate) fn epoch(&self, owner: u128) -> Option<u64> {
        self.members.get(&owner).map(|member| member.epoch)
    }

    /// A member with an epoch.
    pub(crate) fn owner(&self, id: u128) -> Option<CallOwner> {
        let member = self.members.get(&id)?;
        let has_calls = member.bytes > 0 || self.outcomes.holds_for(id);
        Some(CallOwner { id, epoch: member.epoch, is_suspended: member.is_suspended, has_calls })
    }

    /// The members with an epoch.
    pub(crate) fn owners(&self) -> impl Iterator<Item = CallOwner> + '_ {
        self.members.keys().filter_map(|id| self.owner(*id))
    }

    /// The size of the calls and of the kept outcomes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        (self.bytes + self.key_bytes + self.outcomes.bytes()) as u64
    }

    /// Whether no call waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// The work of the calls that run because a key gets this many elements. Calls that cannot fail take one each.
    pub(crate) fn steps(&self, db: u16, key: &[u8], elements: usize) -> u64 {
        let queue = self.queues.get(&db).and_then(|queues| queues.get(key));
        queue.map_or(0, |queue| queue.steps + 2 * CALL_STEPS * elements.min(queue.calls.len()) as u64)
    }

    /// The call that has waited longest for a key, among those that wait for one type.
    pub(crate) fn oldest_call(&self, db: u16, key: &[u8]) -> Option<&Item> {
        self.calls.get(&self.queues.get(&db)?.get(key)?.calls.first()?.1)
    }

    /// A key was written.
    pub(crate) fn signal(&mut self, db: u16, key: &[u8]) {
        if !self.calls.is_empty() {
            self.mark(db, key, false);
        }
    }

    /// A key was removed.
    pub(crate) fn signal_removal(&mut self, db: u16, key: &[u8]) {
        if !self.calls.is_empty() {
            self.mark(db, key, true);
        }
    }

    #[cold]
    fn mark(&mut self, db: u16, key: &[u8], removed: bool) {
        self.notifiers.signal(db, key);
        let queue = self.queues.get_mut(&db).and_then(|queues| queues.get_mut(key));
        if let Some(queue) = queue.filter(|queue| !queue.is_ready && (!removed || queue.next(ANY, 0).is_some())) {
            queue.is_ready = true;
            self.ready.push_back((db, key.into()));
        }
    }

    /// Any key of a database may have changed.
    pub(crate) fn signal_database(&mut self, db: u16) {
        self.notifiers.signal_database(db);
        for (key, queue) in self.queues.get_mut(&db).into_iter().flatten().filter(|(_, queue)| !queue.is_ready) {
            queue.is_ready = true;
            self.ready.push_back((db, key.clone()));
        }
    }

    /// Takes the next ready key.
    pub(crate) fn next_ready(&mut self) -> Option<(u16, Box<[u8]>)> {
        let (db, key) = self.ready.pop_front()?;
        if let Some(queue) = self.queues.get_mut(&db).and_then(|queues| queues.get_mut(&key)) {
            queue.is_ready = false;
        }
        Some((db, key))
    }

    /// The number of ready keys, for [`Waiters::forget_ready`].
    pub(crate) fn ready(&self) -> usize {
        self.ready.len()
    }

    /// Forgets the keys that became ready after [`Waiters::ready`] returned `len`.
    pub(crate) fn forget_ready(&mut self, len: usize) {
        for (db, key) in self.ready.drain(len.min(self.ready.len())..) {
            if let Some(queue) = self.queues.get_mut(&db).and_then(|queues| queues.get_mut(&key)) {
                queue.is_ready = false;
            }
        }
    }

    /// Takes the list of ready keys, for [`Waiters::put_ready`].
    pub(crate) fn take_ready(&mut self) -> VecDeque<(u16, Box<[u8]>)> {
        std::mem::take(&mut self.ready)
    }

    /// Puts keys back before those that have become ready since.
    pub(crate) fn put_ready(&mut self, mut earlier: VecDeque<(u16, Box<[u8]>)>) {
        earlier.append(&mut self.ready);
        self.ready = earlier;
    }

    /// The next call after `last`, in order of arrival, that waits for this key and can use a value of this type (0:
    /// the key does not exist).
    pub(crate) fn next_call(&self, db: u16, key: &[u8], kind: u16, last: u64) -> Option<Item> {
        let queue = self.queues.get(&db)?.get(key)?;
        let order = [ANY, kind].into_iter().filter_map(|kind| queue.next(kind, last)).min()?;
        self.calls.get(&order).cloned()
    }

    /// The calls of a member, in order of arrival.
    pub(super) fn calls_of(&self, owner: u128) -> Vec<Item> {
        let of_owner = |item: &&Item| parse_key(item.key()).is_some_and(|(of, _)| of == owner);
        self.calls.values().filter(of_owner).cloned().collect()
    }

    pub(super) fn check_room(&self, owner: u128, bytes: usize) -> Result<(), CmdError> {
        let used = self.members.get(&owner).map_or(0, |member| member.bytes);
        if bytes > CALL_BYTES {
            return Err(TOO_LARGE);
        }
        let share = if bytes > LARGE_CALL { 2 } else { 1 };
        let is_full = used + bytes > OWNER_BYTES / share || self.bytes + bytes > ALL_BYTES / share;
        if is_full { Err(TOO_MANY) } else { Ok(()) }
    }
}

/// Owner and number of a call.
pub(crate) fn id_of(call: &Item) -> (u128, u64) {
    parse_key(call.key()).map_or((0, 0), |(owner, number)| (owner, number.unwrap_or(0)))
}

impl View {
    /// The number of keys that the calls of a member wait for, and of those whose removal ends a call.
    pub fn blocking_keys(&self, owner: u128) -> (usize, usize) {
        let calls =
            self.waiting.iter().filter(|(_, item)| matches!(parse_key(item.key()), Some((of, Some(_))) if of == owner));
        let contents: Vec<_> = calls.filter_map(|(_, item)| content(item)).collect();
        let mut keys = BTreeMap::new();
        for call in contents.iter().filter_map(|bytes| Call::read(bytes).ok()) {
            for at in &call.keys {
                *keys.entry((call.db, call.args[*at])).or_insert(false) |= call.on_removal;
            }
        }
        (keys.len(), keys.values().filter(|on_removal| **on_removal).count())
    }

    /// The epoch of a member, and its waiting calls with their timeouts and in the form of
    /// [`Waiting`](crate::Outcome::Waiting).
    pub fn calls_of(&self, owner: u128) -> (Option<u64>, BTreeMap<u64, (u64, Bytes)>) {
        let (mut epoch, mut calls) = (None, BTreeMap::new());
        for (_, item) in self.waiting.iter() {
            match (parse_key(item.key()), content(item)) {
                (Some((of, None)), Some(bytes)) if of == owner => {
                    epoch = CallOwner::read(owner, &bytes).ok().map(|owner| owner.epoch);
                }
                (Some((of, Some(number))), Some(bytes)) if of == owner => {
                    let timeout_ms = Call::read(&bytes).ok().map(|call| call.timeout_ms);
                    calls.extend(timeout_ms.map(|timeout_ms| (number, (timeout_ms, bytes.into_owned().into()))));
                }
                _ => {}
            }
        }
        (epoch, calls)
    }
}

/// The content of a call's item, to run it again.
pub(crate) fn encoded(call: &Item) -> Vec<u8> {
    content(call).map_or_else(Vec::new, std::borrow::Cow::into_owned)
}
