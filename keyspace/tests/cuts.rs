//! Recovery from logs of shards that end at unrelated positions.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_keyspace::cuts::{self, Gap, History};
use quorate_keyspace::steps::Step;
use quorate_keyspace::{Decision, Keyspace, Move, ShardLock, UnitKind, View, slot_of};

use crate::common::{Member, restore};

const SHARDS: usize = 3;
type Positions = [usize; SHARDS];

/// Each shard with its state after each entry. Transfer N has the account N in each of its shards.
struct Bank([(Member, Vec<View>); SHARDS]);

#[derive(Clone, Copy, Debug)]
enum Act {
    Lock { coordinator: usize, amount: i64 },
    Decide(&'static [usize]),
    Commit,
    Abort,
    Forget,
}

/// The steps of a transfer from the first shard to the others, each with its shard.
fn transfer(shards: &'static [usize], commits: bool) -> Vec<(usize, Act)> {
    let (coordinator, others) = (shards[0], &shards[1..]);
    let mut acts = vec![(coordinator, Act::Lock { coordinator, amount: -(others.len() as i64) })];
    acts.extend(others.iter().map(|shard| (*shard, Act::Lock { coordinator, amount: 1 })));
    acts.push((coordinator, if commits { Act::Decide(others) } else { Act::Abort }));
    acts.extend(others.iter().map(|shard| (*shard, if commits { Act::Commit } else { Act::Abort })));
    acts.push((coordinator, Act::Forget));
    acts
}

impl Bank {
    fn of(views: [View; SHARDS]) -> Self {
        Self(views.map(|view| (Member::over(Keyspace::from_view(&view)), vec![view])))
    }

    fn after(acts: &[(usize, Act)]) -> Self {
        let mut bank = Self::of(std::array::from_fn(|_| Member::newest().keyspace.view()));
        acts.iter().for_each(|act| bank.act(0, *act));
        bank
    }

    fn step(&mut self, shard: usize, step: &Step<'_>) {
        let (member, states) = &mut self.0[shard];
        member.apply(step.encode());
        states.push(member.keyspace.view());
    }

    fn act(&mut self, nth: usize, (shard, act): (usize, Act)) {
        let id = 1 << nth;
        let part;
        let step = match act {
            Act::Lock { coordinator, amount } => {
                part = self.0[shard].0.unit(UnitKind::Batch, &[], &[&format!("INCRBY {nth} {amount}")]);
                let (coordinator, slots) = (coordinator as u64, Some(vec![slot_of(nth.to_string().as_bytes())]));
                let lock = ShardLock { coordinator, slots, part: &part, lifetime_ms: Some(1), ..ShardLock::default() };
                Step::TakeLock(id, lock, Vec::new())
            }
            Act::Decide(others) => {
                let participants = others.iter().map(|shard| *shard as u64).collect();
                Step::Decide(id, Decision { participants, ..Decision::default() }, Vec::new())
            }
            Act::Commit => Step::Commit(id, Decision::default()),
            Act::Abort => Step::Abort(id),
            Act::Forget => Step::Forget(vec![id]),
        };
        self.step(shard, &step);
    }

    fn ends(&self) -> Positions {
        self.0.each_ref().map(|(_, states)| states.len() - 1)
    }

    fn history(&self, shard: usize, checkpoint: usize, end: usize) -> (u64, History) {
        let mut history = History::default();
        for (at, view) in self.0[shard].1.iter().enumerate().take(end + 1).skip(checkpoint) {
            let view = if at == checkpoint { &restore(view) } else { view };
            history.observe(view, (at < end).then_some(at as u64 + 1));
        }
        (shard as u64, history)
    }

    /// The last entries that a recovery keeps.
    fn cut(&self, checkpoints: Positions, mut ends: Positions) -> Result<Positions, Gap> {
        let all = (0..SHARDS).map(|shard| self.history(shard, checkpoints[shard], ends[shard])).collect();
        for (shard, first_dropped) in cuts::find(all, &BTreeMap::new())? {
            ends[shard as usize] = first_dropped as usize - 1;
        }
        Ok(ends)
    }

    /// New groups, after their leaders have ended all locks.
    fn recovered(&self, ends: Positions) -> Self {
        let mut views = (0..SHARDS).map(|shard| (shard as u64, self.0[shard].1[ends[shard]].clone())).collect();
        cuts::restart(&mut views);
        let mut bank = Self::of(std::array::from_fn(|shard| views[&(shard as u64)].clone()));
        for (shard, view) in views.values().enumerate() {
            for (id, coordinator) in view.lock_holders() {
                let decision = views[&coordinator].decision_of(id);
                bank.step(shard, &decision.map_or(Step::Abort(id), |decision| Step::Commit(id, decision)));
            }
        }
        bank
    }

    fn keeps_totals(&mut self, transfers: usize) -> bool {
        (0..transfers).all(|nth| {
            let replies = self.0.iter_mut().map(|(member, _)| member.run(&format!("INCRBY {nth} 0")));
            replies
                .map(|reply| reply.replace(|c: char| c != '-' && !c.is_ascii_digit(), "").parse::<i64>().unwrap())
                .sum::<i64>()
                == 0
        })
    }
}

proptest! {
    #[test]
    fn each_recovery_keeps_the_total_or_refuses(
        kinds in prop::collection::vec((0..4usize, prop::bool::weighted(0.8)), 1..10),
        turns in prop::collection::vec(0..3usize, 70),
        positions in any::<[(prop::sample::Index, prop::sample::Index); SHARDS]>(),
    ) {
        let sets: [&[usize]; 4] = [&[0, 1], &[0, 2], &[1, 2], &[0, 1, 2]];
        let mut open: Vec<_> = kinds.iter().map(|(set, commits)| transfer(sets[*set], *commits)).enumerate().collect();
        let (mut bank, mut instants) = (Bank::after(&[]), Vec::new());
        for turn in turns {
            let Some(at) = turn.checked_rem(open.len()) else { break };
            bank.act(open[at].0, open[at].1.remove(0));
            open.retain(|(_, acts)| !acts.is_empty());
            instants.push(bank.ends());
        }
        let ends: Positions = std::array::from_fn(|shard| positions[shard].0.index(bank.ends()[shard] + 1));
        let checkpoints = std::array::from_fn(|shard| positions[shard].1.index(ends[shard] + 1));
        let is_within = |early: Positions, late: Positions| early.iter().zip(late).all(|(early, late)| *early <= late);

        let kept = bank.cut([0; SHARDS], ends).unwrap();
        prop_assert!(bank.recovered(kept).keeps_totals(kinds.len()));
        // It drops nothing without need, and refuses only if a checkpoint is in the way.
        prop_assert!(instants.iter().all(|instant| !is_within(*instant, ends) || is_within(*instant, kept)));
        prop_assert_eq!(bank.cut(checkpoints, ends).ok(), is_within(checkpoints, kept).then_some(kept));
        let mut partial = bank.recovered(ends);
        prop_assert_eq!(partial.keeps_totals(kinds.len()), kept == ends);
        prop_assert_eq!(partial.cut([0; SHARDS], partial.ends()), Ok(partial.ends()));
    }
}

#[test]
fn a_decision_stays_until_its_participant_has_committed() {
    let bank = Bank::after(&transfer(&[0, 1], true));
    assert!(!bank.recovered([3, 1, 0]).keeps_totals(1));
    assert_eq!(bank.cut([0; SHARDS], [3, 1, 0]), Ok([2, 1, 0]));
    assert_eq!(bank.cut([3, 0, 0], [3, 1, 0]), Err(Gap::Between(0, 1)));
}

#[test]
fn the_uncommitted_entries_of_a_former_leader_leave_no_half_transaction() {
    for commits in [false, true] {
        let mut acts = transfer(&[0, 1], commits);
        acts[2] = transfer(&[0, 1], !commits)[2];
        let bank = Bank::after(&acts[..4]);
        assert!(!bank.recovered(bank.ends()).keeps_totals(1));
        assert!(bank.recovered(bank.cut([0; SHARDS], bank.ends()).unwrap()).keeps_totals(1));
    }
}

#[test]
fn no_log_ends_before_a_move_or_a_merge() {
    let mut bank = Bank::after(&transfer(&[0, 1], true));
    bank.step(0, &Step::Release(Move { number: 1, to: 2, buckets: 1, is_first: false }));
    assert_eq!(bank.cut([0; SHARDS], [4, 0, 0]), Err(Gap::Between(0, 1)));
    let floors = [(1, bank.0[1].1[1].revision())].into();
    let without_coordinator = [0, 1, 2].map(|end| cuts::find([bank.history(1, 0, end)].into(), &floors).err());
    assert_eq!(without_coordinator, [Some(Gap::BeforeMerge(1)), Some(Gap::BeforeMerge(1)), None]);
}

#[test]
fn a_shard_may_lack_the_locks_of_a_backup() {
    let (mut bank, part) = (Bank::after(&[]), quorate_keyspace::entry::encode_ping_unit());
    let lock = ShardLock { part: &part, lifetime_ms: Some(1), ..ShardLock::default() };
    bank.step(0, &Step::TakeLock(1, lock, Vec::new()));
    bank.act(0, (0, Act::Decide(&[1, 2])));
    assert_eq!(bank.cut(bank.ends(), bank.ends()), Ok(bank.ends()));
}
