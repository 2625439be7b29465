//! A model of parallel locks. That needs three shards, so it leaves out moves, reads and values.
//!
//! 1. The member locks the coordinator, and then all other shards at once. These locks fail if they have to wait for
//!    long.
//! 2. If one fails, the member waits until all have returned. Then it aborts, and locks in ascending order under a new
//!    id.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

/// The shards of each id, the coordinator first. One member tries 0 and then 1. The other has 2.
const SHARDS: [&[usize]; 3] = [&[0, 1, 2], &[0, 1, 2], &[1, 2]];

const ATOMIC: &str = "each part runs once if its transaction is decided, and never otherwise";
const PROMPT: &str = "unless a member dies, all transactions and locks end without a leader's timeout";

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    CoordinatorInParallel,
    WaitUnlimited,
    AbortBeforeAllReturn,
    IdReused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Lock,
    Abort,
    Decide,
    Commit,
    /// The shard asks the coordinator about its lock.
    Ask,
}

/// With an id and a shard.
type Message = (Kind, usize, usize);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    id: usize,
    is_parallel: bool,
    /// The number of locks that it has sent under this id, and the shards of those that have not returned.
    sent: usize,
    pending: BTreeSet<usize>,
    has_failed: bool,
    is_done: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    members: [Member; 2],
    has_crash: bool,
    /// By shard.
    holders: [Option<usize>; 3],
    /// By id, and then by shard.
    decided: [bool; 3],
    runs: [[u8; 3]; 3],
    network: BTreeSet<Message>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Deliver(Message),
    /// A parallel lock has waited in vain.
    Fail(Message),
    /// A leader finds the lock of a shard old.
    Timeout(usize),
    Crash(usize),
}

struct Protocol(Option<Flaw>);

impl Protocol {
    /// Sends a member's next messages.
    fn advance(&self, member: &mut Member, network: &mut BTreeSet<Message>) {
        let shards = SHARDS[member.id];
        if member.has_failed && (member.pending.is_empty() || self.0 == Some(Flaw::AbortBeforeAllReturn)) {
            network.extend(shards.iter().map(|shard| (Kind::Abort, member.id, *shard)));
            *member = Member { id: member.id + usize::from(self.0 != Some(Flaw::IdReused)), ..Member::default() };
        }
        if !member.pending.is_empty() {
            return;
        }
        if member.sent == shards.len() {
            network.insert((Kind::Decide, member.id, shards[0]));
            member.is_done = true;
            return;
        }
        let takes_all = member.is_parallel && (member.sent > 0 || self.0 == Some(Flaw::CoordinatorInParallel));
        let end = if takes_all { shards.len() } else { member.sent + 1 };
        member.pending.extend(&shards[std::mem::replace(&mut member.sent, end)..end]);
        network.extend(member.pending.iter().map(|shard| (Kind::Lock, member.id, *shard)));
    }

    fn reply(&self, state: &mut State, id: usize, shard: usize, is_granted: bool) {
        if let Some(member) = state.members.iter_mut().find(|member| member.id == id && !member.is_done) {
            member.pending.remove(&shard);
            member.has_failed |= !is_granted;
            self.advance(member, &mut state.network);
        }
    }

    /// Returns `None` if the message has to wait.
    fn deliver(&self, state: &mut State, (kind, id, shard): Message) -> Option<()> {
        let (coordinator, others) = (SHARDS[id][0], &SHARDS[id][1..]);
        if kind == Kind::Lock {
            state.holders[shard].is_none().then_some(())?;
            state.holders[shard] = Some(id);
            self.reply(state, id, shard, true);
            return Some(());
        }
        let at = if kind == Kind::Ask { coordinator } else { shard };
        let had_lock = state.holders[at].take_if(|holder| *holder == id).is_some();
        if had_lock && matches!(kind, Kind::Decide | Kind::Commit) {
            state.runs[id][shard] += 1;
            state.decided[id] |= kind == Kind::Decide;
        }
        let outcome = if state.decided[id] { Kind::Commit } else { Kind::Abort };
        match kind {
            Kind::Decide => state.network.extend(others.iter().map(|other| (outcome, id, *other))),
            Kind::Ask => _ = state.network.insert((outcome, id, shard)),
            _ => {}
        }
        Some(())
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let members = [0, 2].map(|id| Member { id, is_parallel: id == 0, ..Member::default() });
        let mut state = State { members, ..State::default() };
        for member in &mut state.members {
            self.advance(member, &mut state.network);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.network.iter().flat_map(|message| [Action::Deliver(*message), Action::Fail(*message)]));
        actions.extend((0..3).map(Action::Timeout).chain((0..2).map(Action::Crash)));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Deliver(message) => {
                state.network.remove(&message);
                self.deliver(&mut state, message)?;
            }
            Action::Fail(message @ (kind, id, shard)) => {
                let is_parallel = kind == Kind::Lock && id == 0 && shard != 0 && state.members[0].is_parallel;
                (is_parallel && state.holders[shard].is_some() && self.0 != Some(Flaw::WaitUnlimited)).then_some(())?;
                state.network.remove(&message);
                self.reply(&mut state, id, shard, false);
            }
            Action::Timeout(shard) => {
                let id = state.holders[shard]?;
                state.network.insert((if shard == SHARDS[id][0] { Kind::Abort } else { Kind::Ask }, id, shard));
            }
            Action::Crash(nth) if !state.members[nth].is_done => {
                (state.members[nth].is_done, state.has_crash) = (true, true)
            }
            Action::Crash(_) => {}
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ATOMIC, |_, state: &State| {
                let is_right = |id: usize, shard: usize| match state.runs[id][shard] {
                    0 => !state.decided[id] || state.holders[shard] == Some(id),
                    runs => runs == 1 && state.decided[id],
                };
                (0..3).all(|id| SHARDS[id].iter().all(|shard| is_right(id, *shard)))
            }),
            Property::always(PROMPT, |protocol: &Self, state: &State| {
                let mut steps = state.network.iter().flat_map(|sent| [Action::Deliver(*sent), Action::Fail(*sent)]);
                let has_ended = state.holders == [None; 3] && state.members.iter().all(|member| member.is_done);
                state.has_crash || has_ended || steps.any(|step| protocol.next_state(state, step).is_some())
            }),
            Property::sometimes("a retry commits after a deadlock", |_, state: &State| {
                state.decided == [false, true, true]
            }),
        ]
    }
}

#[test]
fn parallel_locks_are_atomic_and_resolve_their_deadlocks() {
    Protocol(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_of_parallel_locks_is_needed() {
    for (flaw, property) in [
        (Flaw::CoordinatorInParallel, ATOMIC),
        (Flaw::WaitUnlimited, PROMPT),
        (Flaw::AbortBeforeAllReturn, PROMPT),
        (Flaw::IdReused, ATOMIC),
    ] {
        let finish = stateright::HasDiscoveries::AnyOf([property].into());
        let checker = Protocol(Some(flaw)).checker().finish_when(finish).spawn_bfs().join();
        assert!(checker.discovery(property).is_some(), "{flaw:?} should break: {property}");
    }
}
