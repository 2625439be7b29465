//! Tests of whole runs, and the host and helpers that other tests use for theirs.

use super::*;
use crate::redis;

/// Replies to `ECHO`, and to everything else with an error.
pub struct Echo;

impl Host for Echo {
    fn call(&mut self, args: &[&[u8]], _: bool, reply: &mut Vec<u8>) -> Result<u64, Stop> {
        match args {
            [b"stop", ..] => return Err(Stop),
            [b"panic", ..] => panic!("a defect"),
            [b"fail", ..] => LocalFailure::raise("no thread"),
            [b"raw", text] => reply.extend_from_slice(text),
            [b"echo", rest @ ..] => {
                reply.extend_from_slice(format!("*{}\r\n", rest.len()).as_bytes());
                for text in rest {
                    reply.extend_from_slice(&[format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat());
                }
            }
            _ => reply.extend_from_slice(b"-ERR unknown command\r\n"),
        }
        Ok(1)
    }
    fn may_run(&mut self, args: &[&[u8]]) -> Option<bool> {
        (args[0] != b"none").then(|| args[0] == b"echo")
    }
    fn log(&mut self, _: u8, _: &[u8]) {}
    fn format_double(&self, number: f64) -> String {
        number.to_string()
    }
}

/// Runs a script. Returns its reply, or why it ended, and a digest of where its values were in memory and of its
/// work.
pub fn run(source: &str, argv: &[&[u8]], budget: u64) -> (String, u64) {
    run_under(Rules::Estimated, source, argv, budget)
}

/// Like [`run`], under any rules.
pub fn run_under(rules: Rules, source: &str, argv: &[&[u8]], budget: u64) -> (String, u64) {
    let call = Call { keys: &[b"key"], argv, seed: 1, budget, resp3: false, rules };
    let digest = redis::sha1(source.as_bytes());
    let mut out = Vec::new();
    with_interpreter(|interpreter| {
        let code = Code::Script(source.as_bytes());
        let result = interpreter.run(code, (digest.as_bytes(), 0), &call, &mut Echo, &mut out);
        let work = result.unwrap_or_default();
        let reply = String::from_utf8_lossy(&out).replace("\r\n", " ").replace(&digest, "SHA");
        let reply = result.map_or_else(|halt| format!("{halt:?}"), |_| reply);
        (reply.trim_end().to_owned(), interpreter.header().trace ^ work.rotate_left(32))
    })
}

#[test]
fn pieces_of_lua() {
    for (source, result) in [
        ("return 1 + 2", "3"),
        ("return 2^0.5 .. ''", "1.4142135623731"),
        ("return bit.band(7, '6', 12)", "4"),
        ("return bit.band(7, {})", "[user_script:1: bad argument #2 to 'band' (number expected, got table)]"),
        ("local x = nil\nreturn x.y", "[user_script:2: attempt to index local 'x' (a nil value)]"),
    ] {
        assert_eq!(evaluate(source), result, "{source}");
    }
}

/// Replies of Redis 7.2.
#[test]
fn scripts_reply_like_redis() {
    let nested = "local t = {} t[1] = t return t";
    for (source, reply) in [
        ("return 1.9", ":1"),
        ("return -1.9", ":-1"),
        ("return 'a b'", "$3 a b"),
        ("return {1, 'x', {true, false}, nil, 5}", "*3 :1 $1 x *2 :1 $-1"),
        ("return nil", "$-1"),
        ("return", "$-1"),
        ("return {KEYS[1], ARGV[1], #KEYS, #ARGV}", "*4 $3 key $3 arg :1 :1"),
        ("return redis.status_reply('FINE')", "+FINE"),
        ("return {ok = 'FINE\\r\\n'}", "+FINE"),
        ("return {err = 'WRONG x'}", "-WRONG x"),
        ("return redis.error_reply('MY ERR')", "-MY ERR"),
        ("return redis.error_reply('-MY ERR')", "-MY ERR"),
        ("return redis.error_reply('word')", "-ERR word"),
        ("return redis.error_reply()", "-ERR wrong number or type of arguments"),
        ("return {double = 0.5}", "$3 0.5"),
        ("return {map = {a = 1}}", "*2 $1 a :1"),
        ("return {set = {a = true}}", "*1 $1 a"),
        ("return {big_number = '12'}", "$2 12"),
        ("return {verbatim_string = {format = 'txt', string = 'x'}}", "$1 x"),
        ("return redis.call('echo', 'a', 1, 1.5, 100000000)", "*4 $1 a $1 1 $3 1.5 $9 100000000"),
        ("return redis.call('none')", "-ERR unknown command script: SHA, on @user_script:1."),
        ("return redis.pcall('none')", "-ERR unknown command"),
        ("return redis.pcall('none').err", "$19 ERR unknown command"),
        ("return {pcall(redis.call, 'none')}", "*2 $-1 $19 ERR unknown command"),
        (
            "redis.call({})",
            "-ERR Lua redis lib command arguments must be strings or integers script: SHA, on @user_script:1.",
        ),
        (
            "redis.call()",
            "-ERR Please specify at least one argument for this redis lib call script: SHA, on @user_script:1.",
        ),
        ("return redis.acl_check_cmd('echo', 'x')", ":1"),
        ("return redis.acl_check_cmd('get', 'x')", "$-1"),
        (
            "return redis.acl_check_cmd('none')",
            "-ERR Invalid command passed to redis.acl_check_cmd() script: SHA, on @user_script:1.",
        ),
        ("return redis.sha1hex('')", "$40 da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("return redis.sha1hex(nil)", "$40 da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("redis.setresp(4)", "-ERR RESP version must be 2 or 3. script: SHA, on @user_script:1."),
        (
            "redis.setresp(3) return {redis.call('raw', '#t\\r\\n'), redis.call('raw', ',1.5\\r\\n').double == 1.5}",
            "*2 :1 :1",
        ),
        ("redis.setresp(3) return redis.call('raw', '%1\\r\\n+a\\r\\n_\\r\\n')", "*0"),
        ("redis.setresp(3) return redis.call('raw', '=5\\r\\ntxt:x\\r\\n').verbatim_string.string", "$1 x"),
        ("error('x')", "-ERR user_script:1: x script: SHA, on @user_script:1."),
        ("\nerror('x', 0)", "-ERR x script: SHA, on @user_script:2."),
        ("error(nil)", "-ERR nil script: SHA, on @user_script:1."),
        ("error({err = 'A b'})", "-A b script: SHA, on @user_script:1."),
        (
            "return x",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'x' script: SHA, on @user_script:1.",
        ),
        ("x = 1", "-ERR user_script:1: Attempt to modify a readonly table script: SHA, on @user_script:1."),
        ("redis.call = 1", "-ERR user_script:1: Attempt to modify a readonly table script: SHA, on @user_script:1."),
        ("rawset(redis, 'x', 1)", "-ERR Attempt to modify a readonly table script: SHA, on @user_script:1."),
        ("setmetatable(_G, {})", "-ERR Attempt to modify a readonly table script: SHA, on @user_script:1."),
        (
            "getmetatable(_G).__index = {}",
            "-ERR user_script:1: Attempt to modify a readonly table script: SHA, on @user_script:1.",
        ),
        ("return {pcall(function() error('x') end)}", "*2 $-1 $16 user_script:1: x"),
        (
            "return select(2, xpcall(function() error('q') end, function(e) return e .. '!' end))",
            "$17 user_script:1: q!",
        ),
        ("return coroutine.wrap(function() coroutine.yield(7) end)()", ":7"),
        ("return type(newproxy(true))", "$8 userdata"),
        ("return loadstring('\\27Lua')", "$-1"),
        ("return tostring(0/0)", "$4 -nan"),
        (
            "return print",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'print' script: SHA, on @user_script:1.",
        ),
        ("local n = 0 for k, v in pairs({1, 2, a = 3}) do n = n + v end return n", ":6"),
        ("return {redis.breakpoint(), redis.replicate_commands()}", "*2 $-1 :1"),
        ("redis.set_repl(redis.REPL_ALL) return redis.REPL_ALL", ":3"),
    ] {
        let result = run(source, &[b"arg"], 1_000_000).0;
        assert_eq!(result, reply, "{source}");
    }
    assert!(run(nested, &[], 1_000_000).0.ends_with("*1 -ERR reached lua stack limit"));
}

#[test]
fn nothing_catches_the_end_of_a_script() {
    for (source, ending) in [
        ("while true do end", "Budget"),
        ("while true do pcall(function() while true do end end) end", "Budget"),
        ("local f f = function() pcall(f) f() end f()", "Budget"),
        ("xpcall(function() while true do end end, function() while true do end end)", "Budget"),
        ("while true do coroutine.resume(coroutine.create(function() while true do end end)) end", "Budget"),
        (
            "local t = {} for i = 1, 5e4 do t[i] = i end for i = 1, 5e4 do t[i] = nil end while true do next(t) end",
            "Budget",
        ),
        ("while true do collectgarbage() end", "Budget"),
        ("local s = ' ' for i = 1, 20 do s = s .. s end load(function() return s end)", "Budget"),
        ("local s = 'x' while true do s = s .. s end", "Memory"),
        ("pcall(function() local s = 'x' while true do s = s .. s end end) return 1", "Memory"),
        ("pcall(redis.call, 'stop') return 1", "Host"),
    ] {
        let budget = if ending == "Memory" { 10_000_000 } else { 20_000 };
        assert_eq!(run(source, &[], budget).0, ending, "{source}");
        assert_eq!(run("return 1", &[], 20_000).0, ":1");
    }
}

#[test]
fn a_killed_script_ends_wherever_it_is() {
    struct Killer;
    impl Host for Killer {
        fn call(&mut self, _: &[&[u8]], _: bool, _: &mut Vec<u8>) -> Result<u64, Stop> {
            Err(Stop)
        }
        fn is_killed(&self) -> bool {
            true
        }
        fn may_run(&mut self, _: &[&[u8]]) -> Option<bool> {
            None
        }
        fn log(&mut self, _: u8, _: &[u8]) {}
        fn format_double(&self, _: f64) -> String {
            String::new()
        }
    }
    let call = Call { keys: &[], argv: &[], seed: 1, budget: u64::MAX, resp3: false, rules: Rules::Estimated };
    for source in [
        "while true do load(function() while true do end end) end",
        "pcall(string.gfind(('a'):rep(60), '(a)' .. ('a*'):rep(20) .. '%1b'))",
    ] {
        let code = Code::Script(source.as_bytes());
        let result = with_interpreter(|lua| lua.run(code, (b"", 0), &call, &mut Killer, &mut Vec::new()));
        assert_eq!(result, Err(Halt::Host), "{source}");
    }
}

#[test]
fn panics_of_the_host_pass_through_lua() {
    let result = std::panic::catch_unwind(|| run("pcall(redis.call, 'panic') return 1", &[], 1000));
    assert_eq!(result.unwrap_err().downcast_ref(), Some(&"a defect"));
    assert_eq!(run("return 1", &[], 1000).0, ":1");
}

#[test]
fn nothing_catches_a_local_failure() {
    let failure = |source: &str| {
        let payload = std::panic::catch_unwind(|| run(source, &[], 1_000_000)).expect_err(source);
        assert_eq!(run("return #('x'):rep(3e6)", &[], 1_000_000).0, ":3000000");
        payload.downcast::<LocalFailure>().expect(source).0
    };
    assert_eq!(failure("pcall(string.gsub, 'a', 'a', function() redis.pcall('fail') end) return 1"), "no thread");
    for work in ["local s = 'x' for i = 1, 22 do s = s .. s end", "string.rep('x', 3e6)"] {
        for catcher in [
            "f()",
            "pcall(f)",
            "xpcall(f, f)",
            "xpcall(error, f)",
            "load(f)",
            "coroutine.resume(coroutine.create(f))",
            "pcall(coroutine.wrap(f))",
            "pcall(string.gsub, 'a', 'a', f)",
            "pcall(table.sort, {1, 2}, f)",
        ] {
            let obstacle = with_interpreter(|interpreter| interpreter.arena.obstruct());
            let source = format!("local function f() {work} end {catcher} return 1");
            let payload = std::panic::catch_unwind(|| run(&source, &[], 1_000_000)).expect_err(&source);
            drop(obstacle);
            assert!(payload.downcast::<LocalFailure>().unwrap().0.starts_with("cannot map "), "{source}");
            assert_eq!(run(&source, &[], 1_000_000).0, ":1");
        }
    }
}

/// The digests hold on every machine, in builds with and without optimisation, and whatever ran before.
///
/// A change of them, by another charge, function or version of Lua, lets members of different builds disagree on
/// which scripts exceed a limit and on the order of `pairs`. Once a release with scripts is out, such a change
/// needs a feature level, until which members keep the old behaviour.
#[allow(clippy::disallowed_methods, reason = "another thread has another interpreter")]
#[test]
fn memory_is_the_same_everywhere() {
    const DIGESTS: [u64; 4] =
        [0x6ed8_bbab_fb57_a58f, 0x9c2b_daee_007b_50ad, 0x8c40_5db7_e671_48a9, 0x54c4_2dd2_4247_f523];
    let scripts = [
        "local t = {} for i = 1, 2000 do t[{}] = i end local s = 0 for k, v in pairs(t) do s = s * 7 % 1000003 + v end return s",
        "local t = '' for i = 1, 500 do t = t .. tostring({}) end return redis.sha1hex(t)",
        "local w = setmetatable({}, {__mode = 'k'}) for i = 1, 5000 do w[{}] = i end local n = 0 for _ in pairs(w) do n = n + 1 end \
         return {n, tostring(collectgarbage('count'))}",
        "return redis.call('echo', tostring(redis.call), 2^0.3, 1 / 3)",
    ];
    let first: Vec<_> = scripts.iter().map(|source| run(source, &[], 1_000_000)).collect();
    assert_eq!(first.iter().map(|(_, digest)| *digest).collect::<Vec<_>>(), DIGESTS);
    for (source, first) in scripts.iter().zip(&first).rev() {
        assert_eq!(run(source, &[], 1_000_000), *first, "{source}");
        run("local t = {} for i = 1, 1000 do t[i] = {i} end return 1", &[], 1_000_000);
    }
    let elsewhere = std::thread::spawn(move || scripts.map(|source| run(source, &[], 1_000_000)));
    assert_eq!(elsewhere.join().unwrap(), *first);
}

/// A restore compares all bytes with the image in builds with debug assertions.
#[test]
fn a_second_run_starts_from_the_same_bytes_whatever_the_first_did() {
    for work in [
        "",
        "collectgarbage()",
        "collectgarbage('step')",
        "local t = {} for i = 1, 5000 do t[i] = {} end",
        "collectgarbage('stop') local t = {} for i = 1, 2000 do t[i] = 'k' .. i end",
        "local t = setmetatable({}, string) local _ = t.x, pcall(function() return t + 1 end)",
        "setfenv(1, setmetatable({}, {__index = _G})) setfenv(0, {}) pcall(setfenv, type, {})",
        "pcall(rawset, string, 'len', 1) pcall(table.insert, math, 1) pcall(function() redis.call = nil end)",
        "cjson.encode_max_depth(3) cjson.encode_number_precision(2) math.randomseed(2) newproxy(true)",
        "loadstring('local len = ... return len')() for _ in ('ab'):gfind('.') do end",
        "local function f(n) return n > 0 and 1 + f(n - 1) or 0 end f(150)",
        "local s = ('x'):rep(3e6)",
    ] {
        let source = format!("{work} return {{tostring({{}}), tostring(os.clock()), cjson.encode(1.2345)}}");
        for rules in [Rules::Estimated, Rules::Measured] {
            let [first, second, third] = [(); 3].map(|()| run_under(rules, &source, &[], 1_000_000));
            assert!(first.0.starts_with("*3 ") && first == second && first == third, "{work}: {first:?}");
        }
    }
}

/// A run reports its work in microseconds, which would hide a small change of a charge.
#[test]
fn commands_and_replies_keep_their_charges_to_the_nanosecond() {
    let scripts = [
        "local n = redis.call('raw', ':1\\r\\n') if n == 1 then redis.call('echo', KEYS[1], 600000) end return {n, ARGV[1]}",
        "return redis.call('echo', 1, -2.5, 1e15, -0, 'a', 'b', 'c', 'd', 'e', 'f', 'g', -999999999999999, 0/0, unpack(ARGV))",
        "return {redis.call('raw', '+OK\\r\\n'), redis.call('raw', '$-1\\r\\n'), redis.pcall('none'), true, 1e30, {}}",
        "redis.setresp(3) return {redis.call('raw', '%1\\r\\n+a\\r\\n~1\\r\\n,1.5\\r\\n'), {big_number = '1'}, false}",
        "return {{verbatim_string = {format = 'txt', string = 'x'}}, {ok = 1, 2}, redis.error_reply('x'), {set = {a = 1}}}",
        "return {redis.call('raw', ':-9223372036854775808\\r\\n'), redis.call('raw', '*2\\r\\n:7\\r\\n*-1\\r\\n')}",
        "redis.call('echo', 1, {})",
        "redis.call('none')",
        "local t = {} for i = 1, 300 do t[i] = i end return redis.call('echo', unpack(t))",
        "return cjson.decode(cjson.encode({a = {1, 2}, b = string.format('%d%s', 1, ARGV[2])})).b",
    ];
    let mut outcomes = String::new();
    for (source, rules) in scripts.iter().flat_map(|source| [(source, Rules::Estimated), (source, Rules::Measured)]) {
        // Small budgets end a script in the middle of anything.
        for budget in (0..40).chain([1_000_000]) {
            let outcome = run_under(rules, source, &[b"1", b"text"], budget);
            let left = with_interpreter(|interpreter| interpreter.header().left);
            outcomes += &format!("{outcome:?} {left}\n");
        }
    }
    assert_eq!(redis::sha1(outcomes.as_bytes()), "e55d98ef955a5f01b134258c40569c132b1f1b6d");
}

/// A script that does random things with tables, strings, functions and the collector, and returns what it sees of
/// them.
fn random_script(seed: u64) -> String {
    let mut state = seed;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % below
    };
    let mut source = "local t, s, n = {}, '', 0 ".to_owned();
    for _ in 0..20 {
        let (a, b) = (random(300), random(50));
        source += &match random(12) {
            0 => format!("for i = 1, {a} do t[i * {b}] = i end "),
            1 => format!("for i = 1, {a} do t['k' .. i] = {{i}} end "),
            2 => format!("for i = 1, {a} do t[{{}}] = i end "),
            3 => format!("for i = {b}, {a} do t[i] = nil end "),
            4 => "for k, v in pairs(t) do s = s .. tostring(k) if #s > 500 then s = redis.sha1hex(s) end end ".into(),
            5 => format!("for i = 1, {b} do s = s .. s .. i if #s > 1000 then s = s:sub(-20) end end "),
            6 => "collectgarbage() ".into(),
            7 => "s = s .. collectgarbage('count') ".into(),
            8 => format!("t = setmetatable({{t[{a}], t, [t] = {b}}}, {{__mode = 'k', __index = t}}) "),
            9 => {
                format!("pcall(function() t[{b}].x.y = 1 end) t[coroutine.wrap(function() return {a} end)] = {b} ")
            }
            10 => format!("n = (n + #t + math.random({a} + 1)) ^ 1.01 % 1e6 "),
            _ => format!(
                "for k in pairs(t) do if type(k) == 'table' then t[k] = nil end end t[#t + {b}] = cjson.encode({{{a}}}) "
            ),
        };
    }
    source + "return redis.sha1hex(s .. n .. #t .. tostring({}))"
}

#[test]
fn random_scripts_do_not_depend_on_what_ran_before() {
    let scripts: Vec<_> = (0..100).map(random_script).collect();
    let first: Vec<_> = scripts.iter().map(|source| run(source, &[], 10_000_000)).collect();
    assert!(first.iter().filter(|(reply, _)| reply.starts_with("$40 ")).count() > 50, "{first:?}");
    for (source, first) in scripts.iter().zip(&first).rev() {
        assert_eq!(run(source, &[], 10_000_000), *first, "{source}");
    }
}
