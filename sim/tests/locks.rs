//! An exhaustive model of transactions across shards, while a bucket moves. It has two shards; `locks/parallel.rs` adds
//! a third.
//!
//! 1. The client's member writes *Lock* to each shard, exactly once and in ascending order. The first shard is the
//!    *coordinator*.
//! 2. If a Lock is rejected or late, or the locks do not cover all buckets of the command, the member writes *Abort*.
//! 3. Otherwise it writes *Decide* to the coordinator, and never Abort. If the lock still exists, the coordinator runs
//!    its part and keeps the decision.
//! 4. The coordinator repeats *Commit* until the other shard has no lock. Then it deletes the decision.
//! 5. A shard with an old lock *asks* the coordinator, through its log. That aborts unless it has a decision, and the
//!    shard follows. A coordinator that was removed has aborted.
//! 6. *Release* waits for the locks on its bucket, and *Adopt* for a lock on the whole target. An empty shard is
//!    removed only without a decision.
//! 7. A read takes no lock. Its second round confirms that each slot is unlocked, and was neither written nor moved.
//!
//! Raft is taken as correct, so a shard is a sequence of steps, and a new leader repeats those of the old one. Timeouts
//! occur at any time. Keys do not expire.
//!
//! The model compares the shards with one store, in which a transaction takes effect with its decision. That instant is
//! between the request and the reply, so equality proves strict serializability.

#[path = "locks/parallel.rs"]
mod parallel;

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

const COORDINATOR: usize = 0;
const OTHER: usize = 1;
/// The transaction that appends to both keys. It locks key N in shard N.
const APPEND: usize = 0;
/// The transaction that deletes all keys. It locks whole shards.
const FLUSH: usize = 1;

const WRITES: &str = "each unlocked key has the value of one store";
const READS: &str = "a read returns one instant";
const ENDS: &str = "each lock, decision and move ends";

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    LockRepeated,
    CoverageUnchecked,
    AbortAfterDecide,
    DecideAfterAbort,
    DecisionDeletedEarly,
    AbortWithoutAsking,
    RemovedCoordinatorAwaited,
    ReleaseIgnoresLocks,
    AdoptIgnoresLocks,
    RemovalIgnoresDecisions,
    ReadIgnoresLocks,
    NoSecondRound,
    /// As for WATCH, where each missing key has revision 0.
    MissingKeyCountsAsUnchanged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Message {
    Lock(usize),
    Abort(usize),
    Decide,
    Commit,
    Ask,
}

/// What the client's member does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Member {
    #[default]
    Idle,
    /// It waits for the lock of a shard, and has locked these keys.
    Locking(usize, [bool; 2]),
    Deciding,
    Done,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Transaction {
    member: Member,
    /// By shard.
    locks: [bool; 2],
    has_decision: bool,
    /// The member's Lock and Decide arrive at most once, and other messages any number of times.
    network: BTreeSet<Message>,
}

/// A key, alone in its slot and bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    /// `None` between Release and Adopt.
    shard: Option<usize>,
    /// A digit for each write since the last flush.
    value: u8,
    revision: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Move {
    Planned,
    Released,
    Adopted,
    SourceRemoved,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Read {
    first_round: [Option<Key>; 2],
    confirmed: [bool; 2],
    /// The states of the one store since the read began.
    instants: BTreeSet<[u8; 2]>,
    /// Whether it has returned one of them.
    verdict: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    keys: [Key; 2],
    one_store: [u8; 2],
    transactions: [Transaction; 2],
    moving: Move,
    has_written: bool,
    read: Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Transaction(usize, Step),
    Write(usize),
    Read(usize),
    Move,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Begin,
    GiveUp,
    Crash,
    Deliver(Message),
    Lose(Message),
    /// A shard finds its lock old.
    Timeout(usize),
    DeleteDecision,
}

/// The client that runs beside the transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Writer,
    Reader,
}

#[derive(Clone, Copy, Debug)]
struct Protocol {
    /// The shard of each key at first.
    shards: [usize; 2],
    moved_key: usize,
    client: Client,
    flaw: Option<Flaw>,
}

fn effect(transaction: usize, value: u8) -> u8 {
    if transaction == FLUSH { 0 } else { value.wrapping_mul(4) + 1 }
}

impl State {
    /// The keys that a transaction's lock in a shard covers.
    fn covered(&self, transaction: usize, shard: usize) -> [bool; 2] {
        [0, 1].map(|key| self.keys[key].shard == Some(shard) && (transaction == FLUSH || key == shard))
    }

    fn is_locked(&self, key: usize) -> bool {
        let holds = |nth: usize, shard: usize| self.transactions[nth].locks[shard] && self.covered(nth, shard)[key];
        self.keys[key].shard.is_some_and(|shard| holds(APPEND, shard) || holds(FLUSH, shard))
    }

    fn set(&mut self, key: usize, value: u8) {
        self.keys[key] = Key { value, revision: self.keys[key].revision + 1, ..self.keys[key] };
    }

    /// Runs a shard's part of a transaction, and ends its lock.
    fn commit(&mut self, transaction: usize, shard: usize) {
        let covered = self.covered(transaction, shard);
        if std::mem::take(&mut self.transactions[transaction].locks[shard]) {
            for key in (0..2).filter(|key| covered[*key]) {
                self.set(key, effect(transaction, self.keys[key].value));
            }
        }
    }
}

impl Transaction {
    fn abort(&mut self) {
        self.member = Member::Done;
        self.network.extend([Message::Abort(COORDINATOR), Message::Abort(OTHER)]);
    }

    fn lock(&mut self, shard: usize, covered: [bool; 2]) {
        self.member = Member::Locking(shard, covered);
        self.network.insert(Message::Lock(shard));
    }

    /// Drops messages that can never have an effect again, which saves states.
    fn tidy(&mut self) {
        if self.locks == [false; 2] && !self.network.iter().any(|message| matches!(message, Message::Lock(_))) {
            self.network.retain(|message| *message == Message::Decide);
        }
    }
}

impl Protocol {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn source(&self) -> usize {
        self.shards[self.moved_key]
    }

    fn is_removed(&self, state: &State, shard: usize) -> bool {
        state.moving == Move::SourceRemoved && shard == self.source()
    }

    /// Like the functions below, this returns `None` if the step is impossible now.
    fn step(&self, state: &mut State, nth: usize, step: Step) -> Option<()> {
        let own = &mut state.transactions[nth];
        match (step, own.member) {
            (Step::Begin, Member::Idle) => own.lock(COORDINATOR, [false; 2]),
            (Step::GiveUp, Member::Locking(..)) => own.abort(),
            (Step::GiveUp, Member::Deciding) if self.has(Flaw::AbortAfterDecide) => own.abort(),
            (Step::Crash, Member::Locking(..)) => own.member = Member::Done,
            (Step::Deliver(message), _) => self.deliver(state, nth, message)?,
            (Step::Lose(message @ (Message::Lock(_) | Message::Decide)), _) => drop(own.network.take(&message)?),
            (Step::Timeout(shard), _) if own.locks[shard] => {
                let is_alone = shard == COORDINATOR || self.has(Flaw::AbortWithoutAsking);
                own.network.insert(if is_alone { Message::Abort(shard) } else { Message::Ask });
            }
            (Step::DeleteDecision, _) if !own.locks[OTHER] || self.has(Flaw::DecisionDeletedEarly) => {
                own.has_decision = false;
            }
            _ => return None,
        }
        state.transactions[nth].tidy();
        Some(())
    }

    fn deliver(&self, state: &mut State, nth: usize, message: Message) -> Option<()> {
        let lacks_coordinator = self.is_removed(state, COORDINATOR);
        let own = &mut state.transactions[nth];
        match message {
            Message::Lock(shard) => self.lock(state, nth, shard)?,
            Message::Abort(shard) => own.locks[shard] = false,
            Message::Decide => {
                own.network.remove(&message);
                if own.locks[COORDINATOR] || self.has(Flaw::DecideAfterAbort) {
                    own.has_decision = true;
                    own.network.insert(Message::Commit);
                    state.commit(nth, COORDINATOR);
                    state.one_store = state.one_store.map(|value| effect(nth, value));
                }
            }
            Message::Commit => state.commit(nth, OTHER),
            Message::Ask if lacks_coordinator && self.has(Flaw::RemovedCoordinatorAwaited) => return None,
            Message::Ask => {
                own.locks[COORDINATOR] = false;
                own.network.insert(if own.has_decision { Message::Commit } else { Message::Abort(OTHER) });
            }
        }
        Some(())
    }

    fn lock(&self, state: &mut State, nth: usize, shard: usize) -> Option<()> {
        state.transactions.iter().all(|transaction| !transaction.locks[shard]).then_some(())?;
        let covered = state.covered(nth, shard);
        let is_granted = !self.is_removed(state, shard) && (nth == FLUSH || covered[shard]);
        let own = &mut state.transactions[nth];
        own.locks[shard] = is_granted;
        if !self.has(Flaw::LockRepeated) {
            own.network.remove(&Message::Lock(shard));
        }
        match own.member {
            Member::Locking(awaited, _) if awaited == shard && !is_granted => own.abort(),
            Member::Locking(COORDINATOR, _) if shard == COORDINATOR => own.lock(OTHER, covered),
            Member::Locking(OTHER, before) if shard == OTHER => {
                if (0..2).all(|key| before[key] || covered[key]) || self.has(Flaw::CoverageUnchecked) {
                    own.member = Member::Deciding;
                    own.network.insert(Message::Decide);
                } else {
                    own.abort();
                }
            }
            _ => {}
        }
        Some(())
    }

    fn advance_move(&self, state: &mut State) -> Option<()> {
        let (key, source, target) = (self.moved_key, self.source(), 1 - self.source());
        let has_decision = source == COORDINATOR && state.transactions.iter().any(|each| each.has_decision);
        let is_empty = state.keys.iter().all(|key| key.shard != Some(source));
        state.moving = match state.moving {
            Move::Planned if !state.is_locked(key) || self.has(Flaw::ReleaseIgnoresLocks) => {
                state.keys[key].shard = None;
                Move::Released
            }
            Move::Released if !state.transactions[FLUSH].locks[target] || self.has(Flaw::AdoptIgnoresLocks) => {
                state.keys[key].shard = Some(target);
                Move::Adopted
            }
            Move::Adopted if is_empty && (!has_decision || self.has(Flaw::RemovalIgnoresDecisions)) => {
                for transaction in &mut state.transactions {
                    transaction.locks[source] = false;
                    transaction.has_decision &= source != COORDINATOR;
                }
                Move::SourceRemoved
            }
            _ => return None,
        };
        Some(())
    }

    fn read(&self, state: &mut State, key: usize) -> Option<()> {
        let (now, is_free) = (state.keys[key], !state.is_locked(key) || self.has(Flaw::ReadIgnoresLocks));
        let read = &mut state.read;
        (read.verdict.is_none() && now.shard.is_some()).then_some(())?;
        let [Some(a), Some(b)] = read.first_round else {
            (read.first_round[key].is_none() && is_free).then_some(())?;
            read.first_round[key] = Some(now);
            return Some(());
        };
        let before = [a, b][key];
        let is_unchanged =
            now == before || self.has(Flaw::MissingKeyCountsAsUnchanged) && (now.value, before.value) == (0, 0);
        // A read that fails here returns nothing, like one that stays at this step.
        (is_free && is_unchanged || self.has(Flaw::NoSecondRound)).then_some(())?;
        read.confirmed[key] = true;
        if read.confirmed == [true; 2] {
            *read = Read { verdict: Some(read.instants.contains(&[a.value, b.value])), ..Read::default() };
        }
        Some(())
    }

    /// Whether the shards can go on without any client.
    fn can_go_on(&self, state: &State) -> bool {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        let is_own = |action: &Action| {
            matches!(
                action,
                Action::Move | Action::Transaction(_, Step::Deliver(_) | Step::Timeout(_) | Step::DeleteDecision)
            )
        };
        actions.into_iter().filter(is_own).any(|action| self.next_state(state, action).is_some())
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            keys: self.shards.map(|shard| Key { shard: Some(shard), value: 0, revision: 0 }),
            one_store: [0; 2],
            transactions: Default::default(),
            moving: Move::Planned,
            has_written: false,
            read: Read::default(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.push(Action::Move);
        actions.extend([0, 1].map(if self.client == Client::Writer { Action::Write } else { Action::Read }));
        for (nth, transaction) in state.transactions.iter().enumerate() {
            let timeouts = [COORDINATOR, OTHER].map(Step::Timeout);
            let others = [Step::Begin, Step::GiveUp, Step::Crash, Step::DeleteDecision];
            let sent = transaction.network.iter().flat_map(|message| [Step::Deliver(*message), Step::Lose(*message)]);
            actions.extend(sent.chain(timeouts).chain(others).map(|step| Action::Transaction(nth, step)));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Transaction(nth, step) => self.step(&mut state, nth, step)?,
            Action::Write(key) => {
                (!state.has_written && state.keys[key].shard.is_some() && !state.is_locked(key)).then_some(())?;
                state.set(key, state.keys[key].value.wrapping_mul(4) + 2);
                state.one_store[key] = state.one_store[key].wrapping_mul(4) + 2;
                state.has_written = true;
            }
            Action::Read(key) => self.read(&mut state, key)?,
            Action::Move => self.advance_move(&mut state)?,
        }
        if state.read.first_round != [None; 2] {
            state.read.instants.insert(state.one_store);
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(WRITES, |_, state: &State| {
                (0..2).all(|key| state.is_locked(key) || state.keys[key].value == state.one_store[key])
            }),
            Property::sometimes("all clients succeed", |_, state: &State| {
                let writes = state.keys.map(|key| key.revision);
                writes == [3, 2] || writes == [2, 2] && state.read.verdict == Some(true)
            }),
            Property::always(READS, |_, state: &State| state.read.verdict != Some(false)),
            Property::always(ENDS, |protocol: &Self, state: &State| {
                let has_ended = state.transactions.iter().all(|each| each.locks == [false; 2] && !each.has_decision);
                has_ended && state.keys.iter().all(|key| key.shard.is_some()) || protocol.can_go_on(state)
            }),
        ]
    }
}

/// The coordinator is merged into the other shard, the other one into it, or it is split.
fn cases(client: Client, flaw: Option<Flaw>) -> [Protocol; 3] {
    [([0, 1], 0), ([0, 1], 1), ([0, 0], 1)].map(|(shards, moved_key)| Protocol { shards, moved_key, client, flaw })
}

#[test]
fn transactions_are_strictly_serializable_and_leave_no_lock() {
    for protocol in [Client::Writer, Client::Reader].into_iter().flat_map(|client| cases(client, None)) {
        let checker = protocol.checker().spawn_bfs().join();
        println!("{protocol:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_rule_is_needed() {
    for (flaw, client, property) in [
        (Flaw::LockRepeated, Client::Writer, WRITES),
        (Flaw::CoverageUnchecked, Client::Writer, WRITES),
        (Flaw::AbortAfterDecide, Client::Writer, WRITES),
        (Flaw::DecideAfterAbort, Client::Writer, WRITES),
        (Flaw::DecisionDeletedEarly, Client::Writer, WRITES),
        (Flaw::AbortWithoutAsking, Client::Writer, WRITES),
        (Flaw::RemovedCoordinatorAwaited, Client::Writer, ENDS),
        (Flaw::ReleaseIgnoresLocks, Client::Writer, WRITES),
        (Flaw::AdoptIgnoresLocks, Client::Writer, WRITES),
        (Flaw::RemovalIgnoresDecisions, Client::Writer, WRITES),
        (Flaw::ReadIgnoresLocks, Client::Reader, READS),
        (Flaw::NoSecondRound, Client::Reader, READS),
        (Flaw::MissingKeyCountsAsUnchanged, Client::Reader, READS),
    ] {
        let breaks = |protocol: Protocol| {
            let finish = stateright::HasDiscoveries::AnyOf([property].into());
            protocol.checker().finish_when(finish).spawn_bfs().join().discovery(property).is_some()
        };
        assert!(cases(client, Some(flaw)).into_iter().any(breaks), "{flaw:?} should break: {property}");
    }
}
