//! Interleaves the steps of clients, transactions, moves and two transfers at random, and replays the change log on
//! another keyspace.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::{Collected, Round};
use crate::base::hasher::Rng;
use crate::base::mutants::{self, Mutant};
use crate::base::resp::read_command;
use crate::entry::{self, UnitHead, UnitKind};
use crate::steps::{Step, StepReply};
use crate::{ApplyOptions, CallId, Decision, Keyspace, LEVEL, Move, Obstacle, Parcel, Proto, ShardLock, Stamp, View};
use crate::{bucket_of, slot_of};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn unit(kind: UnitKind, db: u16, lines: &[String]) -> Bytes {
    let commands: Vec<Vec<&str>> = lines.iter().map(|line| line.split(' ').collect()).collect();
    entry::encode_unit(
        UnitHead { kind, proto: Proto::Resp2, watches: &[] },
        commands.iter().map(|args| (db, &args[..])),
    )
}

/// A round in progress: the shards that it has yet to ask, the last move that it knows, the replies, and then its
/// steps.
#[derive(Default)]
struct Transfer {
    waiting: Vec<usize>,
    moves: u64,
    replies: Vec<(usize, Collected)>,
    steps: VecDeque<Bytes>,
}

#[derive(Default)]
struct World {
    shards: Vec<Keyspace>,
    /// Counts entries.
    count: u64,
    floor: u64,
    moves: u64,
    /// The steps that end transactions, each with its shard.
    commits: Vec<(usize, Bytes)>,
    log: Vec<Bytes>,
}

impl World {
    fn new() -> Self {
        let mut world = Self { shards: vec![Keyspace::new(2, [7, 11])], ..Self::default() };
        world.apply(0, &entry::encode_level_unit(LEVEL));
        world.apply(0, &entry::encode_setting_unit("change-log", 1));
        world
    }

    fn apply(&mut self, shard: usize, unit: &[u8]) -> Bytes {
        self.count += 1;
        let stamp =
            Stamp { era: 0, time_ms: 1_700_000_000_000 + self.count / 8 + shard as u64 % 3 * 5, seed: self.count << 1 };
        let (mut bytes, unit) = (BytesMut::new(), [&entry::encode_floor(unit, self.floor), unit].concat());
        entry::encode_entry_at(LEVEL, stamp, &[unit.into()], &mut bytes);
        let options = ApplyOptions { replies: true, index: self.count, ..ApplyOptions::default() };
        let mut applied = self.shards[shard].apply_with(&bytes, options).unwrap();
        self.floor = self.floor.max(self.shards[shard].revision());
        self.log.push(applied.changes);
        applied.replies.remove(0)
    }

    fn owner(&self, key: &str) -> usize {
        let bucket = bucket_of(slot_of(key.as_bytes()));
        self.shards.iter().position(|shard| shard.layout().buckets & bucket != 0).unwrap_or(0)
    }

    fn write(&mut self, key: &str, line: String) {
        self.apply(self.owner(key), &unit(UnitKind::Batch, 0, &[line]));
    }

    /// Locks the slot of a key or a whole shard for each part, and leaves the commits for later.
    fn transact(&mut self, parts: &[(usize, Option<&str>, Vec<String>)]) {
        let (id, mut decision, mut covered) = (u128::from(self.count), Decision::default(), 0);
        for (shard, key, lines) in parts {
            let (slots, part) = (key.map(|key| vec![slot_of(key.as_bytes())]), unit(UnitKind::Transaction, 0, lines));
            let lock = Step::TakeLock(id, ShardLock { slots, part: &part, ..ShardLock::default() }, Vec::new());
            let StepReply::Granted { clocks, .. } = StepReply::decode(self.apply(*shard, &lock.encode())) else {
                break;
            };
            (decision.revision, decision.time, covered) = (decision.revision.max(clocks[0]), clocks[1], covered + 1);
        }
        let end = if covered == parts.len() { Step::Commit(id, decision) } else { Step::Abort(id) };
        self.commits.extend(parts.iter().map(|(shard, ..)| (*shard, end.encode())));
    }

    /// A transaction with a command without keys between two writes.
    fn swap(&mut self, key: &str) {
        let (owner, push) = (self.owner(key), format!("RPUSH {key} swap"));
        let lines = |shard| {
            if shard == owner {
                vec![push.clone(), "SWAPDB 0 1".into(), push.clone()]
            } else {
                vec!["SWAPDB 0 1".into()]
            }
        };
        let all = (0..self.shards.len()).filter(|shard| *shard == 0 || self.shards[*shard].layout().buckets != 0);
        self.transact(&Vec::from_iter(all.map(|shard| (shard, None, lines(shard)))));
    }

    /// Leaves an element that is held for a member, which the next epoch puts back.
    fn hold(&mut self, key: &str) {
        let (shard, id) = (self.owner(key), CallId { owner: 1, epoch: self.count, number: 1 });
        self.apply(shard, &entry::encode_open_unit(1, id.epoch, false));
        self.apply(shard, &unit(UnitKind::Batch, 0, &[format!("RENAME {key} {{{key}}}{}", self.count)]));
        self.apply(shard, &entry::encode_call_unit(id, Proto::Resp2, 0, &["BRPOP", key, "0"]));
        self.write(key, format!("RPUSH {key} held"));
    }

    fn settle(&mut self) {
        for (shard, step) in std::mem::take(&mut self.commits) {
            self.apply(shard, &step);
        }
        for shard in 0..self.shards.len() {
            self.apply(shard, &entry::encode_open_unit(1, self.count, false));
        }
    }

    fn move_key(&mut self, key: &str, to: usize) {
        let from = self.owner(key);
        if from == to {
            return;
        }
        if to == self.shards.len() {
            self.shards.push(Keyspace::new(2, [0, 0]).without_buckets());
            self.apply(to, &self.shards[0].founding().unwrap().encode());
        }
        self.moves += 1;
        let (number, buckets) = (self.moves, bucket_of(slot_of(key.as_bytes())));
        let is_first = self.shards[to].layout().buckets == 0;
        self.apply(from, &Step::Release(Move { number, to: 0, buckets, is_first }).encode());
        self.settle();
        let parcel = Parcel::of(number, &self.shards[from].released(number).unwrap());
        self.shards[to].offer(parcel);
        let adopted = self.apply(to, &Step::Adopt(self.shards[from].adoption(0, &mut Vec::new()).unwrap()).encode());
        assert_eq!(Obstacle::of(&adopted), None);
        self.apply(from, &Step::Drop(number).encode());
    }

    /// Takes the next step of a round.
    fn transfer(&mut self, transfer: &mut Transfer, choice: usize) {
        if let Some(step) = transfer.steps.pop_front() {
            self.apply(0, &step);
        } else if transfer.waiting.is_empty() {
            *transfer =
                Transfer { waiting: Vec::from_iter(0..self.shards.len()), moves: self.moves, ..Transfer::default() };
        } else {
            let shard = transfer.waiting.swap_remove(choice % transfer.waiting.len());
            let step = Step::Collect { relayed: self.shards[0].relayed(), bytes: 100 << (choice % 8) };
            transfer.replies.push((shard, Collected::decode(&self.apply(shard, &step.encode())).unwrap()));
            if transfer.waiting.is_empty() {
                transfer.replies.sort_by_key(|(shard, _)| *shard);
                let replies = Vec::from_iter(transfer.replies.drain(..).map(|(_, reply)| reply));
                let round = Round::of(&replies, transfer.moves).unwrap().filter(|_| replies[0].relayed().is_some());
                transfer
                    .steps
                    .extend(round.into_iter().flat_map(|round| round.appends).map(|one| Step::Append(one).encode()));
            }
        }
    }

    fn drain(&mut self) {
        self.settle();
        let transfer = &mut Transfer::default();
        (0..200).for_each(|_| self.transfer(transfer, 7));
    }

    /// Replays the log. Returns what is wrong with it.
    fn check(&self) -> Result<(), String> {
        let (mut copy, mut last, mut args) = (Self::new(), 0, Vec::new());
        for mut rest in self.log.iter().map(|record| &record[..]) {
            let (mut db, mut halves, mut is_atomic) = (None, 0, false);
            while let Ok(size) = read_command(rest, &mut args) {
                rest = &rest[size..];
                let words = Vec::from_iter(args.iter().map(|arg| str::from_utf8(arg).unwrap()));
                match words[..] {
                    ["SELECT", number] => db = number.parse().ok(),
                    ["MULTI" | "EXEC"] => is_atomic = !is_atomic,
                    _ => _ = copy.apply(0, &unit(UnitKind::Batch, db.unwrap(), &[words.join(" ")])),
                }
                halves += usize::from(words.last() == Some(&"half"));
                let number = words.get(2).filter(|_| words[0] == "RPUSH").and_then(|word| word.parse::<u64>().ok());
                if !is_atomic && halves % 2 == 1 || number.is_some_and(|number| number <= last) {
                    return Err(format!("{words:?} is out of order"));
                }
                last = number.unwrap_or(last);
            }
        }
        let digests = |views: &[Keyspace]| {
            let of = |view: &Keyspace| {
                let keys =
                    (0..2).flat_map(|db| view.stored_keys(db, 0, usize::MAX).0.into_iter().map(move |key| (db, key)));
                Vec::from_iter(keys.map(|(db, key)| (view.stored(db, &key).unwrap().digest(), db, key)))
            };
            std::collections::BTreeSet::from_iter(views.iter().flat_map(of))
        };
        if digests(&copy.shards) == digests(&self.shards) { Ok(()) } else { Err("the copy differs".into()) }
    }
}

fn run(seed: u64) -> Result<(), String> {
    let (mut world, mut rng, mut transfers) =
        (World::new(), Rng::new(seed), [Transfer::default(), Transfer::default()]);
    let series = world.shards[0].change_position().id;
    for _ in 0..400 {
        let mut below = |end: usize| rng.next_u64() as usize % end;
        let (key, other, shard) = (KEYS[below(6)], KEYS[below(6)], below(world.shards.len()));
        match below(60) {
            0 => world.move_key(key, below(world.shards.len().min(4) + 1)),
            1 => {
                world.shards[shard] =
                    Keyspace::from_view(&View::unpack(&world.shards[shard].pack(usize::MAX).unwrap()).unwrap())
            }
            2 if world.shards[0].layout().is_sharded() => world.swap(key),
            3..6 => world.hold(key),
            6..9 => _ = world.apply(shard, &entry::encode_open_unit(1, world.count, false)),
            9..16 if world.owner(key) != world.owner(other) => {
                world.transact(
                    &[key, other].map(|key| (world.owner(key), Some(key), vec![format!("RPUSH {key} half")])),
                );
            }
            16..30 if !world.commits.is_empty() => {
                let (shard, step) = world.commits.swap_remove(below(world.commits.len()));
                world.apply(shard, &step);
            }
            30..50 => world.transfer(&mut transfers[below(5) / 4], below(840)),
            _ => world.write(key, format!("RPUSH {key} {}", world.count)),
        }
    }
    KEYS.iter().for_each(|key| world.move_key(key, 0));
    world.drain();
    world.write("a", "RPUSH a end".into());
    if world.shards[0].has_outbox() || world.shards[0].change_position().id != series {
        return Err("the outbox has stayed, or the series has ended".into());
    }
    world.check()
}

#[test]
fn the_log_keeps_transactions_and_the_order_of_a_member() {
    (0..100).for_each(|seed| assert_eq!(run(seed), Ok(()), "seed {seed}"));
}

#[test]
fn each_mutant_of_the_relay_is_found() {
    use Mutant::{AppendUnchecked, FloorIgnored, KeylessCommandRepeated, RelayIgnoresMoves, WatermarkIgnoresLocks};
    for mutant in [WatermarkIgnoresLocks, AppendUnchecked, RelayIgnoresMoves, FloorIgnored, KeylessCommandRepeated] {
        mutants::set(Some(mutant));
        // An assertion of the keyspace may find it before the check of the log does.
        let passes = |seed| std::panic::catch_unwind(|| run(seed)).is_ok_and(|checked| checked.is_ok());
        assert!(!(0..100).all(passes), "{mutant:?}");
    }
}

fn large_write(key: &str, megabytes: usize) -> Bytes {
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    entry::encode_unit(head, [(0, &["SET", key, &"x".repeat(megabytes << 20)][..])].into_iter())
}

#[test]
fn large_writes_to_two_shards_at_one_instant_keep_the_series() {
    let mut world = World::new();
    world.move_key("a", 1);
    let (series, floor) = (world.shards[0].change_position().id, world.floor + 1_000_000);
    for key in ["a", "b"] {
        world.floor = floor;
        world.apply(world.owner(key), &large_write(key, 25));
    }
    world.drain();
    assert!(world.shards[0].change_position().id == series && world.shards[0].change_position().offset > 50 << 20);
}

#[test]
fn a_full_outbox_or_a_huge_change_begins_a_new_series() {
    for (megabytes, writes) in [(49, 1), (23, 4)] {
        let mut world = World::new();
        world.move_key("a", 1);
        let series = world.shards[0].change_position().id;
        let set = large_write("a", megabytes);
        (0..writes).for_each(|_| _ = world.apply(1, &set));
        assert!(world.shards[1].outbox_items.is_empty());
        world.write("a", "SET a short".into());
        world.drain();
        assert!(![0, series].contains(&world.shards[0].change_position().id));
        assert!(world.log.concat().len() < 100 && world.shards.iter().all(|shard| !shard.awaits_relay()));
        assert_eq!(world.check(), Ok(()));
    }
}
