//! Effects: the events, changed keys and messages of an entry, for the listeners on this member.
//!
//! Effects are not part of the state. Each member collects only the effects that its own listeners need
//! ([`Interests`]), so they differ between members while the state does not. Without a listener, they cost a write one
//! comparison.

mod captured;
mod recorder;
mod scripts;

use bytes::Bytes;

use self::captured::CapturedMark;
pub(crate) use self::captured::{Capture, Captured, EventEntry};
pub use self::recorder::ChangePosition;
use self::recorder::RecorderState;
pub(crate) use self::recorder::{Order, Recorder};
pub use self::scripts::{CallCounts, DeniedCall, ScriptCalls};

/// Classes of events, as `notify-keyspace-events` selects them. A type's class also stands for the type itself.
pub mod event {
    /// `g`: commands on keys of any type.
    pub const GENERIC: u16 = 1;
    /// `$`: strings.
    pub const STRING: u16 = 1 << 1;
    /// `l`: lists.
    pub const LIST: u16 = 1 << 2;
    /// `s`: sets.
    pub const SET: u16 = 1 << 3;
    /// `h`: hashes.
    pub const HASH: u16 = 1 << 4;
    /// `z`: sorted sets.
    pub const ZSET: u16 = 1 << 5;
    /// `x`: keys that expired.
    pub const EXPIRED: u16 = 1 << 6;
    /// `t`: streams.
    pub const STREAM: u16 = 1 << 7;
    /// `n`: keys that were created. Not part of `A`.
    pub const NEW: u16 = 1 << 8;
    /// `m`: reads of keys that do not exist. Not part of `A`, and no effect of an entry ([`Moment`](crate::Moment)).
    pub const MISS: u16 = 1 << 9;
    /// `e`: keys that were evicted.
    pub const EVICTED: u16 = 1 << 10;
    /// `o`: keys whose value was replaced. Not part of `A`.
    pub(super) const OVERWRITTEN: u16 = 1 << 11;
    /// `c`: keys whose value was replaced by one of another type. Not part of `A`.
    pub(super) const TYPE_CHANGED: u16 = 1 << 12;
    /// `d`: the types that Redis has in modules.
    pub const MODULE: u16 = 1 << 13;
    /// `A`: all but `n`, `m`, `o` and `c`.
    pub const ALL: u16 = (NEW - 1) | EVICTED | MODULE;

    /// The class of a letter; 0 for letters that select no events of applied entries.
    pub fn class(letter: char) -> u16 {
        match letter {
            'g' => GENERIC,
            '$' => STRING,
            'l' => LIST,
            's' => SET,
            'h' => HASH,
            'z' => ZSET,
            'x' => EXPIRED,
            'e' => EVICTED,
            't' => STREAM,
            'd' => MODULE,
            'n' => NEW,
            'm' => MISS,
            'o' => OVERWRITTEN,
            'c' => TYPE_CHANGED,
            'A' => ALL,
            _ => 0,
        }
    }
}

/// The event that a change causes: its class, and the name that subscribers see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// One of [`event`].
    pub class: u16,
    /// Redis' name for it.
    pub name: &'static str,
}

impl Event {
    /// For a change that Redis does not announce.
    pub const NONE: Self = Self::new(0, "");

    /// A key was created, or replaced by another one.
    pub const CREATED: Self = Self::new(event::NEW, "new");

    /// A read of a key that does not exist.
    pub const MISSED: Self = Self::new(event::MISS, "keymiss");

    /// A key was evicted.
    pub const EVICTED: Self = Self::new(event::EVICTED, "evicted");

    /// Fields of a hash have expired.
    pub const ELEMENTS_EXPIRED: Self = Self::hash("hexpired");

    /// An event of a class.
    pub const fn new(class: u16, name: &'static str) -> Self {
        Self { class, name }
    }

    /// An event of [`event::GENERIC`].
    pub const fn generic(name: &'static str) -> Self {
        Self::new(event::GENERIC, name)
    }

    /// An event of [`event::STRING`].
    pub const fn string(name: &'static str) -> Self {
        Self::new(event::STRING, name)
    }

    /// An event of [`event::HASH`].
    pub const fn hash(name: &'static str) -> Self {
        Self::new(event::HASH, name)
    }

    /// An event of [`event::STREAM`].
    pub const fn stream(name: &'static str) -> Self {
        Self::new(event::STREAM, name)
    }

    /// Whether the change replaces a whole value, and Redis announces that before this event.
    pub(crate) fn overwrites(self) -> bool {
        self.name == "set" || self.class != event::GENERIC && self.name.ends_with("store")
    }

    /// Whether clients that block on an existing stream have to look at it again.
    pub(crate) fn wakes_readers(self) -> bool {
        matches!(self.class, 0 | event::STREAM) && matches!(self.name, "xadd" | "xgroup-destroy" | "xnack")
    }
}

/// The set of effects that the listeners on this member need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interests(u32);

impl Interests {
    /// No effects.
    pub const NONE: Self = Self(0);
    /// [`Effect::Changed`] of every key, and [`Effect::Read`].
    pub const CHANGES: Self = Self(1 << 30);
    /// [`ScriptCalls::shown`].
    pub const SCRIPT_CALLS: Self = Self(1 << 29);
    /// The effects for the clients of all members, each after an [`Effect::Owner`].
    pub const ALL_OWNERS: Self = Self(1 << 28);
    /// [`Effect::Message`].
    pub const MESSAGES: Self = Self(1 << 31);

    /// [`Effect::Event`] of these classes.
    pub const fn events(classes: u16) -> Self {
        Self(classes as u32)
    }

    /// Both sets together.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether the two have anything in common.
    pub const fn meets(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Whether everything in `other` is in this set too.
    pub const fn covers(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// As a number, for an atomic variable.
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// The set that [`Interests::bits`] came from.
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits)
    }
}

/// One effect of an applied entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A key was created, written, removed, or got another expiry.
    Changed {
        /// Its database.
        db: u16,
        /// The key.
        key: Bytes,
        /// The client of this member that changed it, if the log names it ([`crate::Origin`]).
        by: Option<u64>,
    },
    /// A command has read a key for a client of this member that the log names ([`crate::Origin`]). A script counts as
    /// the commands that it calls.
    Read {
        /// Its database.
        db: u16,
        /// The key; `None` if the entry has read too many keys to list them.
        key: Option<Bytes>,
        /// The client.
        by: u64,
    },
    /// Any key of a database may have changed: it was emptied, or exchanged with another one.
    DatabaseChanged {
        /// The database.
        db: u16,
    },
    /// An event for keyspace notifications.
    Event {
        /// The key's database.
        db: u16,
        /// The key.
        key: Bytes,
        /// The event.
        event: Event,
    },
    /// A message that the entry publishes.
    Message {
        /// Whether SPUBLISH sent the message: only subscribers of the shard channel receive it.
        sharded: bool,
        /// The channel.
        channel: Bytes,
        /// The message.
        payload: Bytes,
    },
    /// The outcome of a blocking call of this member's clients.
    Call {
        /// The number that the member gave to the call.
        number: u64,
        /// The outcome.
        outcome: Outcome,
    },
    /// The replies to a unit that this member has sent, if a client still waits for them.
    Reply {
        /// The number that the member gave to the unit.
        number: u64,
        /// The replies to its commands.
        reply: Bytes,
    },
    /// From now on, the group accepts blocking calls and numbered units of this epoch of this member only. `None`: it
    /// has removed the member's waiting calls, and accepts nothing before the member opens a new epoch.
    Epoch(Option<u64>),
    /// A script has run for a client that gets its reply from this member. The counts may include those of the next
    /// scripts.
    Script(Box<ScriptCalls>),
    /// With [`Interests::ALL_OWNERS`]: in the following effects, "this member" is the one with this incarnation.
    Owner(u128),
}

/// The outcome of a blocking call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The call waits until one of its keys is ready.
    Waiting {
        /// 0: without a limit.
        timeout_ms: u64,
        /// The call, for [`encode_waiting_call_unit`](crate::encode_waiting_call_unit).
        call: Bytes,
    },
    /// The call has popped elements after waiting. The group holds them until the member acknowledges this
    /// ([`encode_acknowledge_unit`](crate::entry::encode_acknowledge_unit)), and then reports [`Outcome::Done`].
    Held,
    /// The call has run, immediately or after waiting.
    Done {
        /// The complete reply.
        reply: Bytes,
        /// The call, for [`crate::undo_pop`].
        call: Bytes,
    },
    /// The call no longer waits, because its member has cancelled it.
    Cancelled,
    /// A key of a call that only notifies has something for its client. The call keeps waiting.
    Ready,
}

/// The effects of the entry that is being applied.
#[derive(Default)]
pub(crate) struct Effects {
    wanted: Interests,
    /// The member whose blocking calls are reported.
    owner: Option<u128>,
    /// The blocking calls of all members are reported.
    is_for_all: bool,
    /// The member in the last [`Effect::Owner`].
    named: Option<u128>,
    /// The client whose command runs, if the log names it and its effects are reported.
    sender: Option<u64>,
    /// The member that has sent the unit that runs, if the log names it.
    unit_owner: Option<u128>,
    found: Vec<Effect>,
    /// Size of the replies to blocking calls.
    call_bytes: usize,
    /// Size of the effects for keys that were read.
    read_bytes: usize,
    pub(crate) recorder: Recorder,
    pub(crate) captured: Captured,
}

/// The effects up to some moment.
#[derive(Clone, Copy)]
pub(crate) struct EffectsMark {
    found: usize,
    named: Option<u128>,
    wanted: Interests,
    recorded: usize,
    recorder: RecorderState,
    captured: CapturedMark,
}

impl Effects {
    pub(crate) fn new(wanted: Interests, owner: Option<u128>) -> Self {
        Self { wanted, owner, is_for_all: wanted.meets(Interests::ALL_OWNERS), ..Self::default() }
    }

    /// Whether the outcomes of the owner's blocking calls are reported.
    pub(crate) fn is_owner(&self, owner: u128) -> bool {
        self.is_for_all || self.owner == Some(owner)
    }

    /// The next effect is one for this member.
    fn name(&mut self, owner: Option<u128>) {
        // No member has the incarnation 0.
        let owner = owner.unwrap_or(0);
        if self.is_for_all && self.named.replace(owner) != Some(owner) {
            self.found.push(Effect::Owner(owner));
        }
    }

    /// The following unit comes from this member, if the log names one.
    pub(crate) fn begin_unit(&mut self, owner: Option<u128>) {
        self.unit_owner = owner;
    }

    /// The following changes are those of this client of the unit's member.
    pub(crate) fn set_sender(&mut self, sender: Option<(u128, u64)>) {
        self.sender = sender.filter(|(owner, _)| self.is_owner(*owner)).map(|(_, client)| client);
    }

    pub(crate) fn reply(&mut self, number: u64, reply: Bytes) {
        self.name(self.unit_owner);
        self.found.push(Effect::Reply { number, reply });
    }

    pub(crate) fn call(&mut self, owner: u128, number: u64, outcome: Outcome) {
        if let Outcome::Done { reply, .. } = &outcome {
            self.call_bytes += reply.len();
        }
        self.name(Some(owner));
        self.found.push(Effect::Call { number, outcome });
    }

    pub(crate) fn epoch(&mut self, owner: u128, epoch: Option<u64>) {
        if self.is_owner(owner) {
            self.name(Some(owner));
            self.found.push(Effect::Epoch(epoch));
        }
    }

    /// Size of the replies to blocking calls. Differs between members.
    pub(crate) fn call_bytes(&self) -> usize {
        self.call_bytes
    }

    /// Whether any listener needs changed keys.
    pub(crate) fn any_wanted(&self) -> bool {
        let others = Interests::MESSAGES.and(Interests::SCRIPT_CALLS).and(Interests::ALL_OWNERS);
        self.wanted.and(others) != others
    }

    pub(crate) fn into_found(mut self) -> Vec<Effect> {
        for effect in &mut self.found {
            if let Effect::Script(calls) = effect {
                calls.finish();
            }
        }
        self.found
    }

    pub(crate) fn mark(&self) -> EffectsMark {
        let Self { found, named, wanted, recorder, captured, .. } = self;
        EffectsMark {
            found: found.len(),
            named: *named,
            wanted: *wanted,
            recorded: recorder.bytes.len(),
            recorder: recorder.state,
            captured: captured.mark(),
        }
    }

    /// Removes the effects after a mark.
    pub(crate) fn truncate(&mut self, mark: EffectsMark) {
        self.found.truncate(mark.found);
        self.recorder.bytes.truncate(mark.recorded);
        self.captured.truncate(mark.captured);
        (self.named, self.wanted, self.recorder.state) = (mark.named, mark.wanted, mark.recorder);
    }

    /// Collects nothing until [`Effects::truncate`] is called with the result.
    pub(crate) fn suspend(&mut self) -> EffectsMark {
        let mark = self.mark();
        (self.wanted, self.recorder.state.is_on) = (Interests::NONE, false);
        mark
    }

    pub(crate) fn changed(&mut self, db: u16, key: &[u8]) {
        self.changed_by(self.sender, db, key);
    }

    fn changed_by(&mut self, by: Option<u64>, db: u16, key: &[u8]) {
        if self.wanted.meets(Interests::CHANGES) {
            if by.is_some() {
                self.name(self.unit_owner);
            }
            let is_known = |last: &Effect| matches!(last, Effect::Changed { db: d, key: k, by: b } if (*d, &k[..], *b) == (db, key, by));
            if !self.found.last().is_some_and(is_known) {
                self.found.push(Effect::Changed { db, key: Bytes::copy_from_slice(key), by });
            }
        }
    }

    /// The client whose reads are reported, if there is one.
    pub(crate) fn reader(&self) -> Option<u64> {
        self.sender.filter(|_| self.wanted.meets(Interests::CHANGES))
    }

    pub(crate) fn read(&mut self, by: u64, db: u16, key: &[u8]) {
        /// A script can read a key with a long name any number of times.
        const MOST_BYTES: usize = 16 << 20;
        self.read_bytes = self.read_bytes.saturating_add(size_of::<Effect>() + key.len());
        let effect = Effect::Read { db, key: (self.read_bytes <= MOST_BYTES).then(|| Bytes::copy_from_slice(key)), by };
        self.name(self.unit_owner);
        if self.found.last() != Some(&effect) {
            self.found.push(effect);
        }
    }

    /// A command has read more keys than can be listed.
    pub(crate) fn read_too_many(&mut self, by: u64, db: u16) {
        self.name(self.unit_owner);
        self.found.push(Effect::Read { db, key: None, by });
    }

    pub(crate) fn database_changed(&mut self, db: u16) {
        if self.wanted.meets(Interests::CHANGES) {
            self.found.push(Effect::DatabaseChanged { db });
        }
    }

    pub(crate) fn event(&mut self, db: u16, key: &[u8], event: Event) {
        if self.wanted.meets(Interests::events(event.class)) {
            self.found.push(Effect::Event { db, key: Bytes::copy_from_slice(key), event });
        }
    }

    /// `old` and `new` are the classes of the two values.
    pub(crate) fn overwritten(&mut self, db: u16, key: &[u8], old: u16, new: u16) {
        self.event(db, key, Event::new(event::OVERWRITTEN, "overwritten"));
        if old != new {
            self.event(db, key, Event::new(event::TYPE_CHANGED, "type_changed"));
        }
    }

    pub(crate) fn expired(&mut self, db: u16, key: &[u8]) {
        self.changed_by(None, db, key);
        self.event(db, key, Event::new(event::EXPIRED, "expired"));
    }

    /// Starts to collect what a script calls. `is_wanted`: see [`ScriptCalls::new`].
    pub(crate) fn begin_script(&self, is_wanted: bool) -> ScriptCalls {
        let is_own = self.unit_owner.is_some_and(|owner| self.is_owner(owner));
        ScriptCalls::new(is_wanted || is_own, self.wanted.meets(Interests::SCRIPT_CALLS))
    }

    /// Reports what a script has called. `is_final`: no earlier mark is still in use, so counts may join the last
    /// effect.
    pub(crate) fn script(&mut self, calls: ScriptCalls, is_final: bool) {
        if calls.is_empty() {
            return;
        }
        self.name(self.unit_owner);
        match self.found.last_mut() {
            Some(Effect::Script(last)) if is_final && calls.has_only_counts() => last.add_counts(&calls),
            _ => self.found.push(Effect::Script(Box::new(calls))),
        }
    }

    pub(crate) fn message(&mut self, sharded: bool, channel: &[u8], payload: &[u8]) {
        if self.wanted.meets(Interests::MESSAGES) {
            let (channel, payload) = (Bytes::copy_from_slice(channel), Bytes::copy_from_slice(payload));
            self.found.push(Effect::Message { sharded, channel, payload });
        }
    }
}
