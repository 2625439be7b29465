//! Scripts that have crashed or hung this interpreter, or those of Redis and Valkey.

use crate::api::Rules;
use crate::state::tests::run_under;

#[track_caller]
fn check(rules: &[Rules], budget: u64, scripts: &[(&str, &str)]) {
    for (rules, (source, reply)) in rules.iter().flat_map(|rules| scripts.iter().map(move |script| (*rules, script))) {
        let result = run_under(rules, source, &[], budget).0;
        assert!(result.contains(reply), "{rules:?}: {source}: {result:.200}");
    }
}

const ALL: &[Rules] = &[Rules::Estimated, Rules::Measured];

#[test]
fn published_attacks_fail() {
    check(
        ALL,
        1_000_000,
        &[
            // CVE-2025-46817
            ("return unpack({1, 2, 3}, 0, 2147483647)", "too many results to unpack"),
            ("return unpack({1, 2, 3}, -2, 2147483647)", "too many results to unpack"),
            ("return unpack({1, 2, 3}, -2147483648, 2147483647)", "too many results to unpack"),
            ("return select('#', unpack({}, 2147483646, 2147483647))", ":2"),
            ("return unpack({[-2147483648] = 7}, -2147483648, -2147483648)", ":7"),
            // CVE-2025-49844: the reader frees the chunk's name, and other strings take its place.
            (
                "local calls, keep = 0, {}
                 return select(2, pcall(load(function()
                     calls = calls + 1
                     if calls ~= 2 then return nil end
                     collectgarbage()
                     for i = 1000, 1999 do keep[i] = '=no' .. i end
                     return 'error(\"x\")'
                 end)))",
                " (load):1: x",
            ),
            // CVE-2025-46818: nothing that a script changes outlives it.
            ("getmetatable('').__index = {}", "readonly table"),
            ("setfenv(0, {}) setfenv(1, {}) cjson = 1 return 1", ":1"),
            ("return type(getfenv(0).cjson)", "table"),
            // CVE-2024-46981: finalizers never run.
            ("local n = 0 getmetatable(newproxy(true)).__gc = function() n = 1 end collectgarbage() return n", ":0"),
            // CVE-2024-31449
            ("return bit.tohex(65535, -2147483648)", "0000FFFF"),
            // CVE-2022-24834: sizes that overflow need more memory than a script has.
            ("return cjson.encode(('a'):rep(357913941))", "Memory"),
            ("return cmsgpack.unpack('\\219\\255\\255\\255\\255')", "Missing bytes in input"),
            // CVE-2018-11218
            ("local t = {} for i = 1, 7000 do t[i] = i end return cmsgpack.pack(unpack(t))", "Too many arguments"),
            ("return cmsgpack.unpack(('\\145'):rep(1e5))", "stack overflow"),
            // CVE-2015-8080, CVE-2018-11219, CVE-2020-14147
            ("return struct.pack('>I2147483648', '10')", "integral size overflow"),
            ("return struct.unpack('bc0', '\\255')", "data string too short"),
            ("return struct.unpack('f', 'abcd', -2)", "data string too short"),
            // CVE-2015-4335: compiled code is not loaded.
            ("return loadstring(string.dump(function() end))", "$-1"),
            // CVE-2014-5461
            (
                "local names = {} for i = 1, 120 do names[i] = 'p' .. i end
                 return coroutine.wrap(loadstring('return function(' .. table.concat(names, ',') .. ', ...) return 5 end')())()",
                ":5",
            ),
        ],
    );
}

/// CVE-2025-46819
#[test]
fn a_long_bracket_exhausts_memory_before_its_length_overflows() {
    let source = "local first, s = 'return [', ('='):rep(2 ^ 20)
                  load(function() local piece = first or s first = nil return piece end)";
    check(&[Rules::Estimated], 1_000_000_000, &[(source, "Memory")]);
}

#[test]
fn gfind_needs_neither_stack_nor_exponential_time() {
    let exponential = "for m in string.gfind(string.rep('a', 60), string.rep('a*', 20) .. 'b') do end return 1";
    let deep = "for m in string.gfind(('a'):rep(2e6), ('a?'):rep(2e6)) do end";
    check(&[Rules::Measured], 20_000, &[(exponential, "Budget")]);
    check(ALL, 1_000_000, &[(deep, "pattern too complex")]);
    check(
        &[Rules::Estimated],
        20_000,
        &[
            (exponential, ":1"),
            ("return string.gfind(('a'):rep(60) .. 'cab', ('a-'):rep(20) .. '(a+)b')()", "$1 a"),
            ("return #string.gfind(('a'):rep(2e4), ('a?'):rep(2e4))()", ":20000"),
        ],
    );
}

/// Each of these took hours for a charge of milliseconds.
#[test]
fn long_names_and_modes_are_not_searched_again() {
    check(
        ALL,
        100_000,
        &[
            ("local f = loadstring('return nil + 1', ('a'):rep(3e7)) while true do pcall(f) end", "Budget"),
            (
                "local m, t = {__mode = ('a'):rep(2e7)}, {} for i = 1, 1e5 do t[i] = setmetatable({}, m) end
                 while true do collectgarbage() end",
                "Budget",
            ),
            ("local s = ('a'):rep(3e7) while true do string.format('%.1s', s) end", "Budget"),
        ],
    );
}
