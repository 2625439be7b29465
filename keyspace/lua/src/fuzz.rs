//! Runs arbitrary scripts. `fuzz/lua` calls [`check`] under sanitizers, and the tests here call it with seeded inputs.

use crate::api::{Call, Halt, Host, Rules, Stop};
use crate::program::{Library, Program, run, run_function};

/// The choices for each placeholder, separated by `|`: `$S` statement, `$E` expression, `$V` variable, `$F` function,
/// `$N` number, `$T` text, `$P` pattern, `$I` item of a pattern, `$M` metamethod, `$O` operator. The first choice ends
/// the recursion.
const GRAMMAR: &[(u8, &str)] = &[
    (
        b'S',
        "do end|$V = $E;|$V, $V = $E;|$V[$E] = $E;|show($E);|show($F($E));|show($F($E, $E));|show($F($E, $E, $E));|$S $S|\
         show(pcall(function(...) $S end, $E));|show(xpcall(function(...) $S end, $E));|for i = 1, 40 do $S end|\
         for i = 1, 300 do $V[i] = $E end|for k, v in pairs($V) do $S end|for k, v in ipairs($V) do $S end|\
         for k, v in string.gfind($T, $P) do show(k, v) $S end|for k, v in string.gmatch($T, $P) do show(k, v) end|\
         if $E then $S else $S end|while $E do $S break end|do local $V, $V = $E; $S end|do return $E end|\
         collectgarbage();|collectgarbage('step', $N);|setmetatable($V, {$M = $E, $M = $E});|\
         getmetatable(newproxy(true)).$M = $E;|show(coroutine.resume($V, $E));|show(coroutine.yield($E));|error($E, $N);|\
         table.sort($V, function(k, v, ...) $S return $E end);|table.insert($V, $N, $E);|setfenv($E, $V);",
    ),
    (
        b'E',
        "a|$V|$V|$N|$N|$T|$T|$P|$F|nil|true|false|...|{}|{$E, $E, $E}|{[$E] = $E, x = $E}|$V[$E]|#$V|- $E|not $E|\
         ($E $O $E)|$F()|$F($E)|$F($E, $E)|$F($E, $E, $E)|$F($V, $N, $N)|$F($T, $N, $N)|$F($T, $P, $E)|$F($T, $E, $E, $E)|\
         $V($E, $E)|function(...) $S end|function(k, v, ...) $S return $E end|function(...) return arg, $V($E) end|\
         coroutine.create(function(...) $S end)|coroutine.wrap(function(...) $S $S end)|setmetatable({$E}, {$M = $E})|\
         setmetatable({[{}] = $E, {}}, {__mode = $T})|loadstring($T, $T)|load(function(...) $S return $E end, $T)|\
         load(pieces(function(...) $S end, $E, $T, $T))|unpack($V, $N, $N)|ipairs(a)($V, $N)|cjson.null|newproxy($E)|\
         redis.call('echo', $E)|redis.pcall('wrong', $T)|cjson.decode(cjson.encode($E))|cmsgpack.unpack(cmsgpack.pack($E))",
    ),
    (b'V', "a|b|c|d|k|v"),
    (
        b'F',
        "type|assert|collectgarbage|error|gcinfo|getfenv|getmetatable|ipairs|load|loadstring|newproxy|next|pairs|pcall|\
         rawequal|rawget|rawset|select|setfenv|setmetatable|tonumber|tostring|unpack|xpcall|coroutine.create|\
         coroutine.resume|coroutine.running|coroutine.status|coroutine.wrap|coroutine.yield|string.byte|string.char|\
         string.dump|string.find|string.format|string.gfind|string.gmatch|string.gsub|string.len|string.lower|string.match|\
         string.rep|string.reverse|string.sub|string.upper|table.concat|table.foreach|table.foreachi|table.getn|\
         table.insert|table.maxn|table.remove|table.setn|table.sort|math.floor|math.fmod|math.frexp|math.ldexp|math.max|\
         math.modf|math.pow|math.random|math.randomseed|math.sin|bit.tohex|bit.lshift|bit.band|cjson.encode|cjson.decode|\
         cjson.new|cjson.encode_max_depth|cjson.encode_sparse_array|cjson.encode_invalid_numbers|\
         cjson.encode_number_precision|cmsgpack.pack|cmsgpack.unpack|cmsgpack.unpack_one|cmsgpack.unpack_limit|struct.pack|\
         struct.unpack|struct.size|redis.sha1hex|redis.error_reply|redis.status_reply|redis.setresp|redis.set_repl|\
         __redis__err__handler|os.clock",
    ),
    (
        b'N',
        "1|0|2|3|-1|-2|16|200|255|7990|8000|0.5|1e-310|1e308|(0/0)|(1/0)|2^31|2147483647|2147483646|-2147483647|\
         -2147483648|2^32|2^53|2^63|-2^63",
    ),
    (
        b'T',
        "'a'|''|'k'|'v'|'kv'|'aaab(c)]% 12'|'a\\0b'|' 0x1p4 '|'nan('|'#'|'step'|'stop'|'restart'|'count'|'=x'|'return ...'|\
         'local a = {[==[x]==], 1e3}'|'x = = 1'|'\\27Lua'|'%5.2s%q%d'|'%99.99f%c%x'|'>!4i3c0sd'|'bBc2I16'|\
         '{\"a\":[1,null,\"\\\\u00e9\"]}'|'\\147\\1\\161a\\129\\1\\2'|'%1%0'|($T):rep(40)|($T):rep(3000)|('@' .. $T)|($T .. $T)",
    ),
    (b'P', "'$I'|'$I$I'|'$I$I$I'|'$I$I$I$I$I'"),
    (
        b'I',
        "a|.|a*|a+|a-|a?|.-|.*|%a+|%d|%z|[^a]|[a-c]*|[a-%%]|[]]|[|%|(|)|()|($I)|($I$I)|%1|%2|%b()|%b|%f[%a]|%f|^|$|\\0|b",
    ),
    (b'M', "__index|__newindex|__call|__gc|__mode|__eq|__lt|__le|__add|__concat|__len|__unm|__tostring|__metatable"),
    (b'O', "+|-|*|/|%|^|..|==|<|<=|and|or"),
];

/// Starts each generated script. `pieces` makes a reader for `load` that calls a function before each piece.
const START: &str = "local out, tostring, select, pcall = {}, tostring, select, pcall
local function show(...) for i = 1, select('#', ...) do out[#out + 1] = tostring((select(i, ...))) end end
local function pieces(f, ...) local list, i = {...}, 0 return function() f() i = i + 1 return list[i] end end
local a, b, c, d, k, v = {3, 1, 2, x = 'y'}, {'a', 'b', {}}, 'text', function(...) return ... end, 1, 2\n";
/// Ends each generated script, whose reply then also shows its charges and its allocations.
const END: &str = "return {out, tostring(os.clock()), tostring({}), tostring(collectgarbage('count')), a, b}";

fn expand(template: &str, choices: &mut std::slice::Iter<u8>, depth: usize, to: &mut Vec<u8>) {
    let mut rest = template.as_bytes();
    while let [byte, after @ ..] = rest {
        rest = after;
        let Some((_, rule)) = GRAMMAR.iter().find(|(name, _)| *byte == b'$' && after.first() == Some(name)) else {
            to.push(*byte);
            continue;
        };
        rest = &after[1..];
        let choice = if depth < 8 { choices.next().map_or(0, |choice| usize::from(*choice)) } else { 0 };
        expand(rule.split('|').nth(choice % rule.split('|').count()).unwrap_or_default(), choices, depth + 1, to);
    }
}

/// Generates a script in which each byte chooses a rule of the grammar. It continues after errors.
pub fn generate(choices: &[u8]) -> Vec<u8> {
    let (mut source, mut choices) = (START.as_bytes().to_vec(), choices.iter());
    while choices.len() > 0 {
        expand("show(pcall(function(...) $S end, a, 2));\n", &mut choices, 0, &mut source);
    }
    [&source, END.as_bytes()].concat()
}

/// Replies to `wrong` with an error, and to other commands with their arguments.
struct Mirror;

impl Host for Mirror {
    fn call(&mut self, args: &[&[u8]], _: bool, reply: &mut Vec<u8>) -> Result<u64, Stop> {
        match args {
            [b"stop"] => return Err(Stop),
            [b"wrong", _] => reply.extend_from_slice(b"-ERR unknown command\r\n"),
            _ => {
                reply.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
                for text in args {
                    reply.extend_from_slice(&[format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat());
                }
            }
        }
        Ok(1)
    }
    fn may_run(&mut self, _: &[&[u8]]) -> Option<bool> {
        Some(true)
    }
    fn log(&mut self, _: u8, _: &[u8]) {}
    fn format_double(&self, number: f64) -> String {
        number.to_string()
    }
}

/// Runs a script, or loads a library and runs its first function. Returns the reply and the work.
fn outcome(source: &[u8], rules: Rules, budget: u64, resp3: bool) -> (Vec<u8>, Result<u64, Halt>) {
    let call = Call { keys: &[b"key"], argv: &[b"1", b"text"], seed: 1, budget, resp3, rules };
    let mut out = Vec::new();
    let result = if source.starts_with(b"#!lua name") {
        let library = Library::load(source, budget, rules).map_err(|(error, _)| error);
        library.map(|library| run_function(&library, &library.functions()[0].name, &call, &mut Mirror, &mut out))
    } else {
        Program::compile(source).map(|program| run(&program, &call, &mut Mirror, &mut out))
    };
    result.map_or_else(|error| (error.0, Ok(0)), |work| (out, work))
}

/// Runs the script that an input describes. The first byte chooses the rules, the protocol, the budget, and whether the
/// rest is a source or choices for [`generate`].
///
/// # Panics
/// If the interpreter panics, the script exceeds its budget, or a second run has another result.
pub fn check(input: &[u8]) {
    let [options, rest @ ..] = input else { return };
    let source = if options & 1 == 0 { rest.to_vec() } else { generate(rest) };
    let rules = if options & 2 == 0 { Rules::Measured } else { Rules::Estimated };
    // Small budgets end a script in the middle of anything.
    let budget = if options & 8 == 0 { 3000 } else { 40 + 10 * u64::from(options >> 4) + rest.len() as u64 };
    let first = outcome(&source, rules, budget, options & 4 != 0);
    let shown = || String::from_utf8_lossy(&source);
    assert!(first.1.map_or(first.0.is_empty(), |work| work <= budget), "{}", shown());
    assert!(outcome(&source, rules, budget, options & 4 != 0) == first, "{}", shown());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::sha1;

    fn bytes(seed: u64, length: usize) -> Vec<u8> {
        let next =
            |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
        std::iter::successors(Some(seed), next).skip(2).take(length).map(|state| (state >> 33) as u8).collect()
    }

    #[test]
    fn generated_and_damaged_scripts_end_in_the_same_way_twice() {
        for seed in 0..500 {
            let input = bytes(seed, 100);
            check(&[&[input[0] | 1], &input[1..]].concat());
            let mut source = generate(&input);
            let at = START.len() + usize::from(input[1]) * (source.len() - START.len()) / 256;
            source[at] = input[2];
            check(&[&[input[0] & !1], &source[..]].concat());
        }
    }

    /// The first digest comes from the release that introduced scripts. Neither may change once it is released.
    #[test]
    fn generated_scripts_keep_their_replies_charges_and_addresses() {
        // That release crashed at these seeds, or used freed memory.
        let seeds = || (0..500).filter(|seed| ![44, 74, 327, 350, 362, 404].contains(seed));
        for (rules, digest) in [
            (Rules::Estimated, "bb8d5dbd03975fdbd5789e5bd80ff0aec3508b7c"),
            (Rules::Measured, "dcc046eddbce45840d8e227266c2fb0f3a8677fa"),
        ] {
            let outcomes: Vec<_> =
                seeds().map(|seed| outcome(&generate(&bytes(seed, 100)), rules, 20_000, false)).collect();
            assert!(outcomes.iter().filter(|(reply, _)| reply.starts_with(b"*6\r\n")).count() > 400);
            assert_eq!(sha1(format!("{outcomes:?}").as_bytes()), digest, "{rules:?}");
        }
    }
}
