//! Scripts and functions as part of the replicated state machine. `lua/` tests the interpreter itself.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};

use crate::common::{Member, fingerprint, restore, words};
use bytes::BytesMut;
use quorate_keyspace::effects::event;
use quorate_keyspace::entry::{Stamp, encode_entry_at};
use quorate_keyspace::spec::flag;
use quorate_keyspace::{
    ApplyOptions, Args, Budget, Effect, Interests, Keyspace, LEVEL, Level, Moment, Proto, ReplyBuf, ShowView, UnitHead,
    UnitKind, View, WRITES, commands, encode_level_unit, encode_script_unit, encode_unit, level,
};

fn newest() -> Member {
    at_level(LEVEL)
}

fn at_level(level: Level) -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(level));
    member
}

impl Member {
    /// Runs a script and returns its reply.
    fn eval(&mut self, script: &str, keys_and_args: &str) -> String {
        self.script("EVAL", script, keys_and_args)
    }

    fn script(&mut self, command: &str, script: &str, keys_and_args: &str) -> String {
        let mut args = vec![command.into(), script.into()];
        args.extend(words(keys_and_args));
        self.run_args(&args)
    }

    /// Runs a call as a read on a view with this many steps, as sessions do before they use the log.
    fn try_read(&self, args: &[&str], budget: Budget) -> (u32, String) {
        self.read_at(&self.moment(), args, budget)
    }

    fn read_at(&self, moment: &Moment, args: &[&str], budget: Budget) -> (u32, String) {
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let unit = encode_unit(head, [(0, &args[..])].into_iter());
        let (answered, reply) = self.keyspace.read_unit(moment, &unit, budget).unwrap();
        (answered, crate::common::shown(&reply))
    }
}

const ROOMY: Budget =
    Budget { steps: 1 << 30, bytes: 1 << 20, first_bytes: 1 << 20, must: true, may_need_memory: true };

/// Calls and runs share the buffer for the text of these numbers.
#[test]
fn each_number_becomes_its_own_argument() {
    let mut member = newest();
    member.eval("redis.call('rpush', 'l', 60000, 'a b', -7, 0, '', 0.5, -999999999999999, 1/0)", "0");
    member.eval("redis.pcall('rpush', 'l', 8, {}) redis.call('rpush', 'l', 9) redis.call('rpush', 'l', 10)", "0");

    let reply = member.eval("return table.concat(redis.call('lrange', 'l', 0, -1), '|')", "0");
    assert_eq!(reply, "$45\\r\\n60000|a b|-7|0||0.5|-999999999999999|inf|9|10\\r\\n");
    assert_eq!(member.eval("return {-2^63, 0}", "0"), "*2\\r\\n:-9223372036854775808\\r\\n:0\\r\\n");
}

#[test]
fn scripts_call_commands_like_a_client() {
    let mut member = newest();
    assert_eq!(member.eval("return redis.call('set', KEYS[1], ARGV[1])", "1 k v"), "+OK\\r\\n");
    member.expect("GET k", "$1\r\nv\r\n");
    for (script, reply) in [
        ("return redis.call('get', 'k')", "$1\\r\\nv\\r\\n"),
        ("return redis.pcall('incr', 'k')", "-ERR value is not an integer or out of range\\r\\n"),
        ("return redis.call('lpush', 'l', 'a', 'b')", ":2\\r\\n"),
        ("return redis.call('blpop', 'missing', 0)", "$-1\\r\\n"),
        ("redis.call('select', 3) return redis.call('set', 'elsewhere', 1)", "+OK\\r\\n"),
        ("return redis.call('exists', 'elsewhere')", ":0\\r\\n"),
        ("return redis.call('time')", "*2\\r\\n$10\\r\\n1700000000\\r\\n$1\\r\\n7\\r\\n"),
        ("return redis.call('echo', 'hello')", "$5\\r\\nhello\\r\\n"),
    ] {
        assert_eq!(member.eval(script, "0"), reply, "{script}");
    }
    for (script, error) in [
        ("return redis.call('nosuch')", "ERR Unknown Redis command called from script"),
        ("return redis.call('script', 'nosuch')", "ERR Unknown Redis command called from script"),
        ("return redis.call('get')", "ERR Wrong number of args calling Redis command from script"),
        ("return redis.call('info')", "ERR This Redis command is not allowed from script"),
        ("return redis.call('eval', 'return 1', 0)", "ERR This Redis command is not allowed from script"),
        (
            "return redis.call('xread', 'block', 0, 'streams', 's', '$')",
            "ERR xread command is not allowed with BLOCK option from scripts",
        ),
    ] {
        let reply = member.eval(script, "0");
        assert!(reply.starts_with(&format!("-{error}")), "{script}: {reply}");
    }
    member.db = 3;
    member.expect("GET elsewhere", "$1\r\n1\r\n");
}

#[test]
fn wrong_calls_get_the_errors_of_redis() {
    let mut member = newest();
    for (line, reply) in [
        ("EVAL \"return 1\" x", "-ERR value is not an integer or out of range\r\n"),
        ("EVAL \"return 1\" 1", "-ERR Number of keys can't be greater than number of args\r\n"),
        ("EVAL \"return 1\" -1", "-ERR Number of keys can't be negative\r\n"),
        ("EVALSHA short 0", "-NOSCRIPT No matching script. Please use EVAL.\r\n"),
        ("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0", "-NOSCRIPT No matching script. Please use EVAL.\r\n"),
        ("FCALL f 0", "-ERR Function not found\r\n"),
        ("FUNCTION DELETE l", "-ERR Library not found\r\n"),
        ("SCRIPT FLUSH now", "-ERR SCRIPT FLUSH only support SYNC|ASYNC option\r\n"),
    ] {
        member.expect(line, reply);
    }
    assert!(
        member.eval("return return", "0").starts_with("-ERR Error compiling script (new function): user_script:1:")
    );
}

#[test]
fn scripts_stay_cached_until_they_are_flushed() {
    const ONE: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let mut member = newest();
    assert_eq!(member.script("SCRIPT", "LOAD", "\"return 1\""), format!("$40\\r\\n{ONE}\\r\\n"));
    let mut member = Member::over(Keyspace::from_view(&restore(&member.keyspace.view())));
    member.expect(&format!("EVALSHA {ONE} 0"), ":1\r\n");
    member.expect(&format!("EVALSHA {} 0", ONE.to_uppercase()), ":1\r\n");
    // Scripts of EVAL make room for each other, but not those of SCRIPT LOAD.
    for nth in 2..600 {
        member.eval(&format!("return {nth}"), "0");
    }
    member.expect(&format!("SCRIPT EXISTS {ONE} 7f923f79fe76194c868d7e1d0820de36700eb649"), "*2\r\n:1\r\n:0\r\n");
    assert_eq!(member.keyspace.script_counts()[0], 501);
    member.expect("SCRIPT FLUSH", "+OK\r\n");
    member.expect(&format!("EVALSHA {ONE} 0"), "-NOSCRIPT No matching script. Please use EVAL.\r\n");
    assert_eq!(member.keyspace.script_counts(), [0; 5]);
}

/// A script that exceeds a limit leaves no trace, not even in the index of expiries.
#[test]
fn a_script_that_exceeds_its_limit_changes_nothing() {
    let mut member = newest();
    member.set("script-work-limit", 20);
    for line in ["SET s 1 PX 5000", "HSET h f 1", "RPUSH l a", "SET other 1 EX 100"] {
        member.run(line);
    }
    member.eval("return 1", "0");
    let changes = [
        "redis.call('set', 's', 2, 'px', 10) redis.call('del', 'h') redis.call('rpush', 'l', 'b')",
        "redis.call('swapdb', 0, 1) redis.call('set', 'new', 1, 'px', 20)",
        "redis.call('flushall') redis.call('set', 'new', 1, 'px', 20)",
        "redis.call('persist', 's') redis.call('rename', 'other', 'l')",
    ];
    for change in changes {
        let script = format!("{change} while true do redis.call('get', 's') end");
        // Only the cache of scripts may differ.
        let keys = |member: &Member| {
            let all = fingerprint(&member.keyspace.view());
            all.into_iter().filter(|(chunk, _)| chunk >> 112 != u128::from(u16::MAX)).collect::<Vec<_>>()
        };
        let before = keys(&member);
        let unit = member.unit(UnitKind::Batch, &[], &[&format!("EVAL \"{script}\" 0")]);
        let entry = member.entry(&[unit]);
        let effects = Interests::events(event::ALL).and(Interests::CHANGES);
        let options = ApplyOptions { replies: true, effects, ..ApplyOptions::default() };
        let applied = member.keyspace.apply_with(&entry, options).unwrap();
        let reply = crate::common::shown(&applied.replies[0]);
        assert!(reply.starts_with("-ERR the script was stopped and changed nothing"), "{change}: {reply}");
        let is_report = |effect: &Effect| matches!(effect, Effect::Script(_));
        assert!(applied.effects.iter().all(is_report), "{change}: {:?}", applied.effects);
        assert_eq!(keys(&member), before, "{change}");
    }
    assert_eq!(member.keyspace.due(member.now_ms + 1000, 10), []);
    let due = member.keyspace.due(member.now_ms + 10_000, 10);
    assert_eq!(due.iter().map(|(_, key)| &key[..]).collect::<Vec<_>>(), [b"s"]);
    member.expect("GET s", "$1\r\n1\r\n");
}

#[test]
fn the_scripts_of_a_unit_share_the_limit_at_level_3() {
    let mut member = at_level(level::SCRIPTS);
    member.set("script-work-limit", 20);
    let endless = "EVAL \"while true do end\" 0";
    let reply = member.transaction(&[], &["SET a 1", endless, "EVAL \"return 1\" 0", endless, "GET a"]);
    let stopped =
        "-ERR the script was stopped and changed nothing: it exceeds the work limit (script-work-limit)\\r\\n";
    assert_eq!(reply, format!("*5\\r\\n+OK\\r\\n{stopped}{stopped}{stopped}$1\\r\\n1\\r\\n"));
    member.expect("EVAL \"return 1\" 0", ":1\r\n");
}

#[test]
fn failed_scripts_and_libraries_count_towards_the_limit_at_level_3() {
    let slow = "for i = 1, 2e6 do end";
    let library = |code: &str| format!("FUNCTION LOAD REPLACE \"#!lua name=l\\n{code}\"");
    let register = "redis.register_function('f', function() end)";
    for first in [
        "EVAL \"local s = ('x'):rep(1e5) for i = 1, 11 do redis.call('publish', 'c', s) end\" 0".to_owned(),
        library(&format!("{slow} {register}")),
        // The library is cached now, which must not change the result.
        library(&format!("{slow} {register}")),
        library(slow),
    ] {
        let mut member = at_level(level::SCRIPTS);
        member.set("script-work-limit", 2);
        member.set("write-memory-limit", 1 << 20);
        let reply = member.transaction(&[], &[&first, "EVAL \"return 1\" 0", &library(register)]);
        assert_eq!(reply.matches("(script-work-limit)").count(), 2, "{first}: {reply}");
        member.expect(&library(register), "$1\r\nl\r\n");
    }
}

#[test]
fn scripts_in_use_stay_cached() {
    let mut member = newest();
    member.eval("return 'used'", "0");
    let sha1 = member.eval("return redis.sha1hex([[return 'used']])", "0");
    let sha1 = sha1.split("\\r\\n").nth(1).unwrap().to_owned();
    for nth in 0..2000 {
        member.eval(&format!("return {nth}"), "0");
        if nth % 100 == 0 {
            member.expect(&format!("EVALSHA {sha1} 0"), "$4\r\nused\r\n");
        }
    }
}

/// Readers do not wait for a long script and see nothing of it. Whether anybody reads has no influence on the state.
#[test]
fn readers_can_see_the_state_before_a_long_script() {
    let script = "redis.call('append', KEYS[1], redis.call('get', 'n')) redis.call('incr', 'n') \
                  for i = 1, ARGV[1] do redis.call('get', 'n') end return {redis.call('spop', 's'), math.random(1000)}";
    let (mut member, mut other) = (newest(), newest());
    for member in [&mut member, &mut other] {
        member.run("SET n 1");
        member.run("SADD s 1 2 3 4 5 6 7 8 9 a b c d e f g");
    }
    let (sender, shown) = mpsc::channel();
    let show: ShowView = Arc::new(move |view| sender.send(view).unwrap());
    let options = ApplyOptions { replies: true, ..ApplyOptions::default() };
    for (rounds, values) in [([1, 1, 1], vec![]), ([1, 5000, 5000], vec!["5"]), ([1, 1, 1], vec![])] {
        let units: Vec<_> = rounds
            .iter()
            .map(|n| member.unit(UnitKind::Batch, &[], &[&format!("EVAL \"{script}\" 1 k {n}")]))
            .collect();
        let entry = member.entry(&units);
        let one = member.keyspace.apply_with(&entry, options).unwrap();
        let two = other.keyspace.apply_with(&entry, ApplyOptions { show: Some(&show), ..options }).unwrap();
        assert_eq!(one, two);
        let value = |view: View| {
            let mut out = ReplyBuf::new(Proto::Resp2);
            let get = commands::lookup(b"get").unwrap();
            view.read_at(&member.moment(), 0, 0, get, Args::new(&[b"get", b"n"], 1), &mut out);
            crate::common::shown(&out.take())
        };
        let seen: Vec<String> = shown.try_iter().map(value).collect();
        assert_eq!(seen, values.iter().map(|n| format!("$1\\r\\n{n}\\r\\n")).collect::<Vec<_>>());
    }
    let (one, two) = (member.keyspace.view(), other.keyspace.view());
    assert_eq!(one.header(), two.header());
    assert_eq!(fingerprint(&one), fingerprint(&two));
}

/// Clients must not depend on the order of a set, and scripts must not either.
#[test]
fn scripts_get_sets_in_order() {
    let mut member = newest();
    member.run("SADD s b 10 a c 9");
    for call in ["'sort', 's', 'by', 'nosort'", "'sort_ro', 's', 'by', 'nosort'"] {
        let reply = member.eval(&format!("return table.concat(redis.call({call}), ' ')"), "0");
        assert_eq!(reply, "$10\\r\\n10 9 a b c\\r\\n", "{call}");
    }
    let read = ["EVAL_RO", "return table.concat(redis.call('sort_ro', 's', 'by', 'x', 'desc'), ' ')", "0"];
    assert_eq!(member.try_read(&read, ROOMY).1, "$10\\r\\nc b a 9 10\\r\\n");
}

#[test]
fn an_error_of_a_script_keeps_what_it_has_written() {
    let mut member = newest();
    let reply = member.eval("redis.call('set', 'k', 1) return redis.call('incr', 'k', 'x')", "0");
    assert!(reply.starts_with("-ERR Wrong number of args"), "{reply}");
    member.expect("GET k", "$1\r\n1\r\n");
}

#[test]
fn effects_of_a_script_are_those_of_its_commands() {
    let mut member = newest();
    let unit = member.unit(UnitKind::Batch, &[], &["EVAL \"redis.call('set', 'a', 1) redis.call('del', 'a')\" 0"]);
    let entry = member.entry(&[unit]);
    let options = ApplyOptions { effects: Interests::events(event::ALL), ..ApplyOptions::default() };
    let effects = member.keyspace.apply_with(&entry, options).unwrap().effects;
    let names: Vec<_> = effects
        .iter()
        .map(|effect| match effect {
            Effect::Event { event, .. } => event.name,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(names, ["set", "del"]);
}

/// Rate limiters use the time as an id.
#[test]
fn no_two_scripts_get_the_same_time() {
    let script = "local now = redis.call('time') return now[1] * 1000000 + now[2]";
    let mut member = newest();
    let mut times = vec![member.eval(script, "0"), member.eval(script, "0")];
    member = Member::over(Keyspace::from_view(&restore(&member.keyspace.view())));
    times.push(member.eval(script, "0"));
    assert_eq!(times, [0, 1, 2].map(|last| format!(":170000000000000{last}\\r\\n")));
    assert_eq!(member.try_read(&["EVAL_RO", script, "0"], ROOMY), (1, times.remove(2)));
}

#[test]
fn consecutive_scripts_share_a_report_unless_their_transaction_is_rolled_back() {
    let mut member = newest();
    member.set("script-work-limit", 20);
    let (count, endless) =
        ("EVAL \"redis.call('incr', 'n') redis.call('GET', 'n')\" 1 n", "EVAL \"while true do end\" 0");
    let units = [
        member.unit(UnitKind::Batch, &[], &[count, count]),
        member.unit(UnitKind::Transaction, &[], &[count, endless]),
        member.unit(UnitKind::Batch, &[], &[count]),
    ];
    let entry = member.entry(&units);
    let options = ApplyOptions { replies: true, ..ApplyOptions::default() };
    let effects = member.keyspace.apply_with(&entry, options).unwrap().effects;
    let [Effect::Script(calls)] = &effects[..] else { panic!("{effects:?}") };
    let counts: Vec<_> = calls.counts.iter().map(|([name, _], counts)| (*name, counts.calls)).collect();
    assert_eq!(counts, [("get", 3), ("incr", 3)]);
    member.expect("GET n", "$1\r\n3\r\n");
}

#[test]
fn the_member_that_replies_reports_what_a_script_has_called() {
    let mut member = newest();
    let script = "EVAL \"redis.call('set', 'k', 1) redis.pcall('incr', 'k', 2) redis.pcall('lpush', 'k', 1) \
                  redis.log(redis.LOG_WARNING, 'odd', 1) redis.call('xgroup', 'create', 'k', 'g', 0)\" 0";
    let unit = member.unit(UnitKind::Batch, &[], &[script]);
    let entry = member.entry(&[unit]);
    let options = ApplyOptions { replies: true, effects: Interests::SCRIPT_CALLS, ..ApplyOptions::default() };
    let effects = member.keyspace.apply_with(&entry, options).unwrap().effects;
    let [Effect::Script(calls)] = &effects[..] else { panic!("{effects:?}") };
    let counts = calls.counts.iter().map(|(name, counts)| (*name, [counts.calls, counts.failed, counts.rejected]));
    assert_eq!(
        counts.collect::<Vec<_>>(),
        [
            (["incr", ""], [0, 0, 1]),
            (["lpush", ""], [1, 1, 0]),
            (["set", ""], [1, 0, 0]),
            (["xgroup", "create"], [1, 1, 0])
        ]
    );
    // The client gets the error of XGROUP, and its session counts that.
    assert_eq!(calls.errors, BTreeMap::from([("ERR".to_owned(), 1), ("WRONGTYPE".to_owned(), 1)]));
    let shown: Vec<&[u8]> = calls.shown.iter().map(|(_, args)| &args[0][..]).collect();
    assert_eq!(shown, [&b"set"[..], b"lpush", b"xgroup"]);
    assert_eq!(calls.messages, [(3, "odd 1".to_owned())]);
    // Other members collect only for their monitors.
    let elsewhere = member.keyspace.apply_with(&entry, ApplyOptions { replies: false, ..options }).unwrap().effects;
    let [Effect::Script(elsewhere)] = &elsewhere[..] else { panic!("{elsewhere:?}") };
    assert_eq!(elsewhere.shown, calls.shown);
    assert!(elsewhere.counts.is_empty() && elsewhere.errors.is_empty() && elsewhere.messages.is_empty());
    assert_eq!(member.keyspace.apply_with(&entry, ApplyOptions::default()).unwrap().effects, []);
}

#[test]
fn without_memory_scripts_can_read_and_delete() {
    let mut member = newest();
    member.run("SET k v");
    let read = |script: &str| member.try_read(&["EVAL", script, "0"], Budget { may_need_memory: false, ..ROOMY }).1;
    let refused = read("return redis.call('set', 'k', 1)");
    assert!(refused.starts_with("-OOM command not allowed when used memory > "), "{refused}");
    assert_eq!(read("return redis.call('get', 'k')"), "$1\\r\\nv\\r\\n");
    for script in ["return redis.call('del', 'k')", "#!lua flags=allow-oom\nreturn redis.call('set', 'k', 1)"] {
        assert_eq!(read(script), crate::common::shown(WRITES), "{script}");
    }
}

#[test]
fn the_flags_of_a_call_are_those_that_its_script_declares() {
    let mut member = newest();
    let library = "redis.register_function{function_name='f', callback=function() end, flags={'no-writes'}}";
    member.run(&format!("FUNCTION LOAD \"#!lua name=l\\n{library}\""));
    for (command, script, flags) in [
        ("eval", "return 1", flag::MAY_REPLICATE),
        ("eval", "#!lua\nreturn 1", flag::MAY_REPLICATE | flag::DENYOOM),
        ("eval", "#!lua flags=allow-oom\nreturn 1", flag::MAY_REPLICATE),
        ("eval", "#!lua flags=no-writes\nreturn 1", 0),
        ("fcall", "F", 0),
        ("fcall", "missing", flag::MAY_REPLICATE),
    ] {
        let args = [command.as_bytes(), script.as_bytes(), b"0"];
        let (command, _) = commands::lookup_full(&args).unwrap();
        let found = member.keyspace.flags_of_call(command, &args) & (flag::MAY_REPLICATE | flag::DENYOOM);
        assert_eq!(found, flags, "{script}");
    }
}

#[test]
fn scripts_that_only_read_need_no_log() {
    let mut member = newest();
    member.run("SET k v");
    let (read, write) = ("return redis.call('get', 'k')", "redis.call('get', 'k') return redis.call('del', 'k')");
    assert_eq!(member.try_read(&["EVAL", read, "0"], ROOMY), (1, "$1\\r\\nv\\r\\n".to_owned()));
    assert_eq!(
        member.try_read(&["EVAL_RO", "return redis.call('exists', 'k')", "0"], ROOMY),
        (1, ":1\\r\\n".to_owned())
    );
    let sha1 = quorate_lua::Program::compile(write.as_bytes()).unwrap().sha1().to_owned();
    member.script("SCRIPT", "LOAD", &format!("\"{write}\""));
    assert_eq!(member.try_read(&["EVALSHA", &sha1, "0"], ROOMY), (1, crate::common::shown(WRITES)));
    let refused = member.try_read(&["EVALSHA_RO", &sha1, "0"], ROOMY).1;
    assert!(refused.starts_with("-ERR Write commands are not allowed from read-only scripts."), "{refused}");
    // A long script is not answered under the lock.
    let long = ["EVAL_RO", "for i = 1, 100000 do redis.call('get', 'k') end return 1", "0"];
    assert_eq!(member.try_read(&long, Budget { steps: 1000, must: false, ..ROOMY }).0, 0);
    assert_eq!(member.try_read(&long, ROOMY), (1, ":1\\r\\n".to_owned()));
}

/// Nobody could stop it if it ran through the log.
#[test]
fn a_script_that_only_reads_is_cached_without_running() {
    let mut member = newest();
    let source = "while true do end";
    let args = [&b"eval_ro"[..], source.as_bytes(), b"0"];
    let (command, _) = commands::lookup_full(&args).unwrap();
    assert_eq!(member.keyspace.uncached_script(command, &args), Some(source.as_bytes()));
    member.apply(encode_script_unit(source.as_bytes()));
    assert_eq!(member.keyspace.uncached_script(command, &args), None);
    let sha1 = quorate_lua::Program::compile(source.as_bytes()).unwrap().sha1().to_owned();
    member.expect(&format!("SCRIPT EXISTS {sha1}"), "*1\r\n:1\r\n");
    // Without effect, but no damage.
    member.apply(encode_script_unit(b"return return"));
    assert_eq!(member.keyspace.script_counts()[0], 1);
}

#[test]
fn functions_are_kept_with_their_libraries() {
    let mut member = newest();
    let library = "#!lua name=shop\\nredis.register_function('buy', function(keys, args) return redis.call('incr', keys[1]) end) \
                   redis.register_function{function_name='look', callback=function(keys) return redis.call('get', keys[1]) end, \
                   flags={'no-writes'}}";
    let load = |options: &str| format!("FUNCTION LOAD {options} \"{library}\"");
    member.expect(&load(""), "$4\r\nshop\r\n");
    member.expect(&load(""), "-ERR Library 'shop' already exists\r\n");
    member.expect(&load("REPLACE"), "$4\r\nshop\r\n");
    let mut member = Member::over(Keyspace::from_view(&restore(&member.keyspace.view())));
    member.expect("FCALL buy 1 k", ":1\r\n");
    member.expect("FCALL BUY 1 k", ":2\r\n");
    member.expect("FCALL_RO look 1 k", "$1\r\n2\r\n");
    assert!(
        member.run("FCALL_RO buy 1 k").starts_with("-ERR Can not execute a script with write flag using *_ro command.")
    );
    let dump = member.run("FUNCTION DUMP");
    assert!(dump.contains("shop"), "{dump}");
    member.expect("FUNCTION FLUSH", "+OK\r\n");
    member.expect("FCALL buy 1 k", "-ERR Function not found\r\n");
}

/// Otherwise the consensus thread would do this work, and the leader would miss its heartbeats.
#[test]
fn compiling_and_loading_are_estimated_as_long() {
    let member = newest();
    let long_script = "local x = 1 ".repeat(10_000);
    let calls: [&[&str]; 4] = [
        &["FUNCTION", "LOAD", "#!lua name=l\nwhile true do end"],
        &["FUNCTION", "RESTORE", "payload"],
        &["SCRIPT", "LOAD", &long_script],
        &["EVAL", &long_script, "0"],
    ];
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let units = calls.map(|args| encode_unit(head, [(0, args)].into_iter()));
    for (nth, unit) in units.into_iter().chain([encode_script_unit(long_script.as_bytes())]).enumerate() {
        let mut entry = BytesMut::new();
        encode_entry_at(LEVEL, Stamp { era: 0, time_ms: 1, seed: 1 }, &[unit], &mut entry);
        let work = member.keyspace.work_of_entry(&entry, ApplyOptions::default()).unwrap();
        assert!(work.steps > 1_000_000, "unit {nth}: {work:?}");
    }
    for read in [&["FUNCTION", "LIST"][..], &["EVAL_RO", &long_script, "0"]] {
        assert_eq!(member.try_read(read, Budget { steps: 2500, must: false, ..ROOMY }).0, 0, "{}", read[0]);
    }
}

#[test]
fn a_rejected_count_costs_a_script_nothing() {
    for command in ["srandmember", "hrandfield", "zrandmember"] {
        let reply = newest().eval(&format!("return redis.pcall('{command}', 'k', '{}')", i64::MIN), "0");
        assert!(reply.starts_with("-ERR value is out of range"), "{command}: {reply}");
    }
}
