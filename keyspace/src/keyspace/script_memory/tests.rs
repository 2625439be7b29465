//! A script in the log stays within the budget of its entry, and a script that only reads within its member's room.

use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};

use crate::base::deferred;
use crate::base::level::{self, LEVEL, Level};
use crate::base::reply::{Grant, Proto};
use crate::entry::{EntryLimits, Stamp, encode_entry_within, encode_level_unit, encode_setting_unit, encode_unit};
use crate::flash::{Flash, MemoryStore};
use crate::snapshot::Restore;
use crate::{ApplyOptions, Budget, Interests, Keyspace, Moment, ScriptSwitch, ShowView, UnitHead, UnitKind, View};

const NOW_MS: u64 = 1_700_000_000_000;
const MB: u64 = 1 << 20;
/// None of the large scripts below fits into this budget, and all fit into the next.
const TIGHT: u64 = MB;
const AMPLE: u64 = 200 * MB;

const DELETE_ALL: &str = "for _, key in ipairs(redis.call('keys', 'session:*')) do redis.call('del', key) end return 1";
const LARGE_HEAP: &str = "local all = {} for i = 1, 1e5 do all[i] = 'element' .. i end return 1";

struct Member {
    keyspace: Keyspace,
}

impl Member {
    fn at_level(level: Level) -> Self {
        let mut member = Self { keyspace: Keyspace::new(16, [7, 11]) };
        member.commit(encode_level_unit(level));
        member
    }

    fn newest() -> Self {
        Self::at_level(LEVEL)
    }

    fn entry(&self, budget: u64, units: &[Bytes]) -> BytesMut {
        let mut entry = BytesMut::new();
        let stamp = Stamp { era: 0, time_ms: NOW_MS, seed: 1 };
        encode_entry_within(self.keyspace.level(), stamp, EntryLimits::new(None, budget), units, &mut entry);
        entry
    }

    /// Applies a unit without a budget.
    fn commit(&mut self, unit: Bytes) -> String {
        let entry = self.entry(0, &[unit]);
        String::from_utf8_lossy(&self.keyspace.apply(&entry, true).unwrap()[0]).into_owned()
    }

    fn run(&mut self, command: &[&str]) -> String {
        self.commit(unit_of(UnitKind::Batch, &[command]))
    }

    /// Another replica, from a snapshot of this one.
    fn restored(&self, flash: Option<Flash>) -> Self {
        let view = self.keyspace.view();
        let mut restore = Restore::new(&view.header()).unwrap();
        if let Some(flash) = flash {
            restore = restore.with_flash(flash);
        }

        for (chunk, _) in view.chunks() {
            let mut bytes = Vec::new();
            view.encode(chunk, &mut bytes);
            restore.add(chunk, &bytes).unwrap();
        }
        Self { keyspace: Keyspace::from_view(&restore.finish().unwrap()) }
    }
}

fn fingerprint(view: &View) -> Vec<(u128, u128)> {
    view.chunks().map(|(chunk, _)| (chunk, view.digest(chunk))).collect()
}

fn unit_of(kind: UnitKind, commands: &[&[&str]]) -> Bytes {
    encode_unit(UnitHead { kind, proto: Proto::Resp2, watches: &[] }, commands.iter().map(|args| (0, *args)))
}

fn eval(script: &str) -> Bytes {
    unit_of(UnitKind::Batch, &[&["EVAL", script, "0"]])
}

/// Runs a statement for each `i` from 1 to `count`, without a budget.
fn repeat(member: &mut Member, count: usize, statement: &str) {
    assert_eq!(member.commit(eval(&format!("for i = 1, {count} do {statement} end return 1"))), ":1\r\n");
}

fn with_sessions(mut member: Member, count: usize) -> Member {
    repeat(&mut member, count, "redis.call('set', 'session:' .. i, 'v')");
    member
}

/// Applies an entry on the member, and on two replicas that must reach the same state. One has listeners, and shows its
/// state before long scripts. The other has its keys on flash.
fn apply(member: &mut Member, budget: u64, units: &[Bytes]) -> Vec<Bytes> {
    let entry = member.entry(budget, units);

    let mut listening = member.restored(None).keyspace;
    let shown = Mutex::new(None);
    let show: ShowView = Arc::new(move |view: View| *shown.lock().unwrap() = Some(view));
    let effects = Interests::CHANGES.and(Interests::MESSAGES).and(Interests::events(u16::MAX));
    listening.apply_with(&entry, ApplyOptions { effects, show: Some(&show), ..ApplyOptions::default() }).unwrap();

    let flash = Flash::new(Arc::new(MemoryStore::default()));
    let mut on_flash = member.restored(Some(flash)).keyspace;
    on_flash.apply(&entry, false).unwrap();

    let replies = member.keyspace.apply(&entry, true).unwrap();
    assert_eq!(fingerprint(&listening), fingerprint(&member.keyspace));
    assert_eq!(fingerprint(&on_flash), fingerprint(&member.keyspace));
    replies
}

/// Returns whether a unit has fit. Otherwise it must have named the limit.
#[track_caller]
fn fits(member: &mut Member, budget: u64, unit: &Bytes) -> bool {
    let mut replies = apply(member, budget, std::slice::from_ref(unit));
    let is_over_budget = deferred::take_over_budget(&mut replies);

    let reply = String::from_utf8_lossy(&replies[0]);
    if is_over_budget {
        assert!(reply.starts_with("-OOM") && reply.contains("(memory-limit)"), "{reply}");
    } else {
        assert!(!reply.starts_with('-'), "{reply}");
    }
    !is_over_budget
}

/// Checks that a script is undone under a tight budget, and runs under an ample one.
#[track_caller]
fn assert_charged(member: &mut Member, script: &str) {
    let unit = eval(&format!("redis.call('incr', 'runs') {script}"));
    let before = (member.run(&["GET", "runs"]), member.run(&["DBSIZE"]));

    assert!(!fits(member, TIGHT, &unit), "{script}");
    assert_eq!((member.run(&["GET", "runs"]), member.run(&["DBSIZE"])), before, "{script}");
    assert!(fits(member, AMPLE, &unit), "{script}");
}

#[test]
fn the_interpreter_is_charged() {
    let mut member = Member::newest();
    for script in [
        LARGE_HEAP,
        "pcall(function() local s = 'x' for i = 1, 23 do s = s .. s end end) return 1",
        "pcall(string.rep, 'x', 5e6) return 1",
        "local s = ('x'):rep(1e5) return #string.gsub(('a'):rep(50), 'a', s)",
        "local s, t = ('x'):rep(1e4), {} for i = 1, 500 do t[i] = s end return t",
    ] {
        assert_charged(&mut member, script);
    }
}

#[test]
fn the_replies_to_calls_are_charged() {
    let mut member = Member::newest();
    repeat(&mut member, 200, "redis.call('set', ('k'):rep(1e4) .. i, 'v')");
    repeat(&mut member, 400, "redis.call('rpush', 'list', ('x'):rep(1e4))");

    for call in ["'keys', '*'", "'lrange', 'list', 0, -1", "'lpop', 'list', 400"] {
        assert_charged(&mut member, &format!("redis.pcall({call}) return 1"));
    }
}

#[test]
fn the_undo_log_and_its_copies_are_charged() {
    let mut member = Member::newest();
    repeat(&mut member, 500, "redis.call('set', i, ('x'):rep(1e4))");
    repeat(&mut member, 5000, "redis.call('hset', 'hash', i, ('x'):rep(1000))");
    repeat(&mut member, 60_000, "redis.call('zadd', 'zset', i, i)");

    for script in [
        "for i = 1, 500 do redis.call('expire', i, 1000) end",
        "for i = 1, 500 do redis.call('rename', i, 'renamed' .. i) end",
        "for i = 1, 1000 do redis.call('hdel', 'hash', i) end",
        "redis.call('zremrangebyscore', 'zset', 0, 10000)",
    ] {
        assert_charged(&mut member, script);
    }
}

#[test]
fn effects_and_records_are_charged_without_listeners() {
    let mut member = Member::newest();
    assert_charged(&mut member, "for i = 1, 1e4 do redis.call('incr', 'counter') end");
    assert_charged(&mut member, "local s = ('x'):rep(1e4) for i = 1, 200 do redis.call('publish', 'channel', s) end");

    let write = "local s = ('x'):rep(1e4) for i = 1, 50 do redis.call('set', 'key', s) end";
    let unit = eval(write);
    assert!(fits(&mut member, TIGHT, &unit));
    member.commit(encode_setting_unit("change-log", 1));
    assert_charged(&mut member, write);
}

#[test]
fn changes_after_a_flush_are_charged_and_undone() {
    let mut member = with_sessions(Member::newest(), 10);
    assert_charged(&mut member, "redis.call('flushdb') for i = 1, 1e4 do redis.call('set', 'session:' .. i, 'w') end");
}

#[test]
fn functions_and_scripts_in_transactions_are_charged() {
    let mut member = with_sessions(Member::newest(), 10_000);
    let library = format!("#!lua name=lib\nredis.register_function('clear', function() {DELETE_ALL} end)");
    member.run(&["FUNCTION", "LOAD", &library]);

    let function = unit_of(UnitKind::Batch, &[&["FCALL", "clear", "0"]]);
    let transaction = unit_of(UnitKind::Transaction, &[&["INCR", "n"], &["EVAL", DELETE_ALL, "0"]]);
    for unit in [function, transaction] {
        assert!(!fits(&mut member, TIGHT, &unit));
        assert_eq!(member.run(&["DBSIZE"]), ":10000\r\n");
        assert!(fits(&mut member.restored(None), AMPLE, &unit));
    }
}

#[test]
fn small_scripts_need_no_budget() {
    let mut member = Member::newest();
    repeat(&mut member, 60_000, "redis.call('zadd', 'zset', i, i) redis.call('rpush', 'list', i)");
    let script = "local t = {} for i = 1, 2000 do t[i] = {i} end \
                  redis.call('zadd', 'zset', 0, redis.call('lpop', 'list')) redis.call('zpopmax', 'zset') \
                  redis.call('expire', 'zset', 100) return #redis.call('lrange', 'list', 0, 999)";
    let units = vec![eval(script); 50];

    let replies = apply(&mut member, 1, &units);
    assert!(replies.iter().all(|reply| reply == ":1000\r\n"), "{replies:?}");
}

#[test]
fn a_script_gives_its_working_memory_back() {
    let mut member = Member::newest();
    let units = vec![eval(LARGE_HEAP); 5];

    assert_eq!(apply(&mut member, 20 * MB, &units), [":1\r\n"; 5]);
}

/// `apply` compares the replicas at each budget. They all share one interpreter, whose earlier scripts must not matter.
#[test]
fn all_replicas_agree_on_the_least_budget_for_a_script() {
    let member = with_sessions(Member::newest(), 300);
    let script = format!("local s = ('x'):rep(2e6) {DELETE_ALL}");
    let unit = eval(&script);

    let mut too_little = 1;
    let mut enough = 16 * MB;
    while enough - too_little > 1 {
        let budget = too_little.midpoint(enough);
        if fits(&mut member.restored(None), budget, &unit) {
            enough = budget;
        } else {
            too_little = budget;
        }
    }

    // A large library leaves more of the interpreter's memory mapped.
    let library = "#!lua name=lib\nlocal s = ('x'):rep(1e7) redis.register_function('f', function() return #s end)";
    let mut other = Member::newest();
    other.run(&["FUNCTION", "LOAD", library]);
    for (budget, is_enough) in [(too_little, false), (enough, true)] {
        assert_eq!(other.run(&["FCALL", "f", "0"]), ":10000000\r\n");
        assert_eq!(fits(&mut member.restored(None), budget, &unit), is_enough);
    }
}

#[test]
fn below_its_level_a_script_is_not_charged() {
    let mut member = with_sessions(Member::at_level(level::CHARGED_SCRIPTS - 1), 10_000);
    for script in [LARGE_HEAP, DELETE_ALL] {
        let unit = eval(script);
        assert!(fits(&mut member, 1, &unit));
    }
}

/// Runs a script as a long read, on a member with this much room. Returns its reply, and the most that it was granted.
fn read_within(member: &Member, room_bytes: usize, script: &str) -> (String, usize) {
    let granted = Arc::new(Mutex::new(vec![0]));
    let room = Grant::new({
        let granted = granted.clone();
        move |bytes| {
            granted.lock().unwrap().extend(Some(bytes).filter(|bytes| *bytes <= room_bytes));
            bytes <= room_bytes
        }
    });

    let moment = Moment::new(NOW_MS, 1).with_switch(Arc::new(ScriptSwitch::with_room(room)));
    let budget = Budget { steps: 1000, bytes: 1000, first_bytes: 1 << 30, must: true, may_need_memory: true };
    let unit = eval(script);
    let (_, reply) = member.keyspace.read_unit(&moment, &unit, budget).unwrap();

    let granted = granted.lock().unwrap();
    assert_eq!(granted.last(), Some(&0), "the script has returned its memory");
    (String::from_utf8_lossy(&reply).into_owned(), *granted.iter().max().unwrap())
}

#[test]
fn a_script_that_only_reads_asks_its_member() {
    let member = with_sessions(Member::newest(), 50_000);
    let small = "redis.call('get', 'session:1') return #redis.call('echo', ('x'):rep(1e5))";
    assert_eq!(read_within(&member, 0, small), (":100000\r\n".into(), 0));

    for script in [LARGE_HEAP, "redis.pcall('keys', '*') return 1", "pcall(string.rep, 'x', 5e6) return 1"] {
        let (reply, needed) = read_within(&member, usize::MAX, script);
        assert_eq!(reply, ":1\r\n");

        let (reply, _) = read_within(&member, needed - 1, script);
        assert!(reply.starts_with("-OOM") && reply.contains("(memory-limit)"), "{script}: {reply}");
    }
}

#[test]
fn a_quick_read_leaves_a_large_script_to_a_long_one() {
    let member = Member::newest();
    let quick = Budget { steps: 1 << 30, bytes: 1000, first_bytes: 1000, must: false, may_need_memory: true };
    let unit = eval("return #('x'):rep(5e6)");

    assert_eq!(member.keyspace.read_unit(&Moment::new(NOW_MS, 1), &unit, quick).unwrap(), (0, Bytes::new()));
}
