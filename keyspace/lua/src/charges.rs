//! Checks that library functions are charged the work that they did.

use crate::api::{Call, Rules};
use crate::program::{Program, run};
use crate::state::tests::Echo;

/// The nanoseconds that one run of a statement is charged, on average.
fn charge(rules: Rules, set_up: &str, statement: &str) -> u64 {
    let source = format!(
        "{set_up} local start = os.clock() for i = 1, 20 do {statement} end return (os.clock() - start) / 20 * 1e9"
    );
    let call = Call { keys: &[], argv: &[], seed: 1, budget: 10_000_000, resp3: false, rules };
    let mut out = Vec::new();
    run(&Program::compile(source.as_bytes()).unwrap(), &call, &mut Echo, &mut out).unwrap();
    let reply = String::from_utf8_lossy(&out);
    reply[1..].trim_end().parse().unwrap_or_else(|_| panic!("{source}: {reply}"))
}

const TEXT: &str = "local s = ('a'):rep(2e5) collectgarbage()";

#[test]
fn calls_that_end_early_are_cheap() {
    for (set_up, statement) in [
        (TEXT, "s:find('a', 1, true)"),
        (TEXT, "s:find('aa')"),
        ("local a, b = 'ab' .. ('a'):rep(2e5), 'ac' .. ('a'):rep(2e5)", "local x = a < b"),
        (TEXT, "tonumber(s)"),
        (TEXT, "pcall(cjson.decode, s)"),
        (TEXT, "collectgarbage('step')"),
        (TEXT, "collectgarbage('stop')"),
        ("local s = ('a'):rep(2e6) collectgarbage()", "collectgarbage()"),
        ("local s = '= ' .. ('x'):rep(2e5)", "loadstring(s, 'name')"),
        ("", "string.format('%.99s', 'a')"),
        ("local f = function() end", "coroutine.wrap(f)()"),
        ("local t = {} for i = 1, 2e4 do t[-i] = i end for i = 1, 1e4 do t[i] = i end", "local n = #t"),
    ] {
        let [estimated, measured] = [Rules::Estimated, Rules::Measured].map(|rules| charge(rules, set_up, statement));
        assert!(4 * measured < estimated, "{statement}: {measured} ns, estimated {estimated} ns");
    }
}

/// Each minimum is less than the time that an optimized build takes.
#[test]
fn calls_that_work_long_are_dear() {
    let numbers = "local t = {} for i = 1, 1000 do t[i] = i + 0.37 end";
    for (set_up, statement, minimum) in [
        (TEXT, "for m in s:gfind('b') do end", 200_000),
        (TEXT, "pcall(struct.unpack, 's', s)", 3000),
        ("local p = '[' .. ('a'):rep(2e5)", "pcall(string.gsub, 'a', p, '')", 100_000),
        ("local s = ('\\n'):rep(2e5)", "redis.error_reply(s)", 100_000),
        ("", "string.format('%f', 1e308)", 10_000),
        (numbers, "cjson.encode(t)", 250_000),
        (numbers, "table.concat(t)", 250_000),
        (numbers, "redis.acl_check_cmd(unpack(t))", 100_000),
        (
            "local t = {} for i = 1, 5000 do t[i] = i end
             local function f(n) if n == 0 then return unpack(t) end return 1, f(n - 1) end",
            "f(200)",
            800_000,
        ),
        (
            "local f = loadstring('local a, b = ... if a then a = 1 else ' .. ('a = a + 1 '):rep(1e4) .. 'end b()', 'f')",
            "pcall(f, 1)",
            50_000,
        ),
    ] {
        let [estimated, measured] = [Rules::Estimated, Rules::Measured].map(|rules| charge(rules, set_up, statement));
        assert!(estimated < minimum && minimum < measured, "{statement}: {measured} ns, estimated {estimated} ns");
    }
}

#[test]
fn splitting_a_text_takes_linear_work() {
    let split = "local p = 1 while true do
                     local q = string.find(s, ',', p, true) if not q then break end
                     local part = s:sub(p, q - 1) p = q + 1
                 end";
    let [short, long] =
        [100, 1000].map(|parts| charge(Rules::Measured, &format!("local s = ('abcdefghi,'):rep({parts})"), split));
    assert!(long < 11 * short, "{short} ns, {long} ns");
}
