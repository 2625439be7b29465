//! Scripts lead to the same state in every build, whatever its optimizations, its platform and its C library.
//!
//! The digest below is that of all builds. The tests compute it with optimizations of this crate and of the
//! interpreter; `.ci/long unoptimized` also does it without them.

mod common;

use common::{Member, fingerprint};
use quorate_keyspace::snapshot::digest_of;
use quorate_keyspace::{encode_level_unit, level};

/// The digest of all replies and of the state. It changes only with a feature level, or with these scripts.
const DIGEST: &str = "d6c61ac6092e91f30a33d81572c38a86";

/// Each adds texts to `out`. `r()` returns a random number of any size and sign, and `s(x)` shows a number exactly.
const SCRIPTS: [&str; 12] = [
    // All functions of numbers, in the order of their table.
    "for name, f in pairs(math) do
       if type(f) == 'function' and name ~= 'randomseed' then
         for _, x in ipairs{0, -0.0, 0.5, -1.5, 1e-310, 2 ^ 53 + 1, 1e300, 1 / 0, -1 / 0, 0 / 0, r()} do
           local done, a, b = pcall(f, x, 3)
           add(name, x, a, b)
         end
       end
     end",
    "for i = 1, 100 do local a, b = r(), r() add(a + b, a - b, a * b, a / b, a % b, a ^ b, -a, a < b, a == b, a .. b) end",
    "for i = 1, 50 do
       local x = r()
       for _, form in ipairs{'%g', '%.17g', '%.0f', '%.3e', '%+10.4f', '%-12.2E|', '%a', '%#.3G', '%s', '%q'} do
         add(select(2, pcall(string.format, form, x)))
       end
       for _, form in ipairs{'%d', '%5.3i', '%u', '%x', '%#o', '%X', '%c'} do
         add(select(2, pcall(string.format, form, x % 2 ^ 31)))
       end
     end",
    "for _, text in ipairs{'0x10', ' 12 ', '1e400', '-1e-400', '0.1e1', 'nan', 'inf', '9007199254740993', '1e', '.5'} do
       add(tonumber(text), tonumber(text, 16), tonumber(text, 36)) end",
    // Keys of all types, in places that depend on their hashes and on what was removed.
    "local t = {} for i = 1, 200 do t[r()] = i t['k' .. i % 70] = i t[i % 40] = i t[i % 2 == 0] = i t['k' .. i % 30] = nil end
     for key, value in pairs(t) do add(key, value) end add(#t)",
    // Not even an order without sense may differ.
    "for _, less in ipairs{function(a, b) return a < b end, function(a, b) return a % 7 < b % 5 end,
                           function() return math.random() < 0.5 end} do
       local t = {} for i = 1, 150 do t[i] = math.random(1000) end
       local done, problem = pcall(table.sort, t, less) add(problem, unpack(t)) end",
    "local t = {r(), tostring(r()), {x = r(), y = {}, z = {1, 2, {}}, [7] = 'g'}, true, cjson.null}
     local json, packed = cjson.encode(t), cmsgpack.pack(t, r(), 2 ^ 40, -5, 'x')
     add(json, packed, cjson.encode(cjson.decode(json)), cmsgpack.pack(cmsgpack.unpack(packed)))
     for _, digits in ipairs{1, 14} do cjson.encode_number_precision(digits) add(cjson.encode{r(), 1 / 3}) end",
    "for _, form in ipairs{'>d', '<f', '>i4', '<I8', 'bHl', '!8>bd', 's', 'c0'} do
       add(pcall(struct.pack, form, r(), r(), r())) end
     for i = 1, 50 do local a, b = r(), r() % 64
       add(bit.tobit(a), bit.bxor(a, b), bit.lshift(a, b), bit.arshift(a, b), bit.rol(a, b), bit.bswap(a), bit.tohex(a)) end",
    "for i = 1, 40 do
       add(redis.pcall('incrbyfloat', 'f' .. i % 5, r()), redis.pcall('hincrbyfloat', 'h', i % 9, s(r())),
           redis.pcall('zincrby', 'z', r(), i % 17), redis.pcall('incrby', 'n', r())) end
     redis.call('del', 'f1', 'f2', 'f3', 'f4') add(unpack(redis.call('zrange', 'z', 0, -1, 'withscores')))",
    "for i = 1, 40 do redis.call('geoadd', 'g', math.random() * 360 - 180, math.random() * 170 - 85, i) end
     add(redis.call('geodist', 'g', 1, 2, 'km'), unpack(redis.call('geohash', 'g', 1, 2, 3)))
     for _, found in ipairs(redis.call('georadius', 'g', r() % 180, r() % 85, 9000, 'km', 'withdist', 'withcoord')) do
       add(found[1], found[2], unpack(found[3])) end
     redis.call('geosearchstore', 'near', 'g', 'fromlonlat', 5, 50, 'bybox', 8000, 5000, 'mi', 'storedist')",
    "for i = 1, 300 do redis.call('sadd', 's', r()) redis.call('pfadd', 'p' .. i % 3, r()) redis.call('hset', 'm', r(), i) end
     add(redis.call('spop', 's'), redis.call('srandmember', 's'), redis.call('hrandfield', 'm'), redis.call('randomkey'))
     add(redis.call('pfcount', 'p0', 'p1', 'p2'), unpack(redis.call('sort', 's', 'by', 'none', 'limit', 0, 9)))
     add(unpack(redis.call('sort', 's', 'desc', 'limit', 0, 9))) redis.call('spop', 's', 200)",
    "redis.setresp(3) local time = redis.call('time')
     add(time[1], time[2], redis.call('xadd', 'x', '*', 'f', r()), redis.call('zscore', 'z', 3).double, redis.sha1hex(r()))
     redis.call('setbit', 'b', math.random(9999), 1) redis.call('bitop', 'not', 'c', 'b') add(redis.call('bitcount', 'c'))",
];

const HEAD: &str = "
    local out = {}
    local function s(x) return type(x) == 'number' and string.format('%.17g', x) or tostring(x) end
    local function r() return (math.random() - 0.5) * 2 ^ math.random(-80, 80) end
    local function add(...) for i = 1, select('#', ...) do
      local x = select(i, ...)
      if type(x) == 'table' then x = x.err or x.ok or 'table' end
      out[#out + 1] = s(x) .. ' ' .. (type(x) == 'function' and '' or tostring(x))
    end end
    redis.setresp(2) ";
const TAIL: &str = " redis.call('rpush', 'out', unpack(out)) return out";

#[test]
fn scripts_lead_to_the_same_state_in_every_build() {
    let mut member = Member::default();
    member.apply(encode_level_unit(level::SCRIPTS));
    let mut all = String::new();
    for round in 0..10 {
        for script in SCRIPTS {
            let args = [&b"EVAL"[..], &[HEAD, script, TAIL].concat().into_bytes(), b"0"].map(<[u8]>::to_vec);
            let reply = member.run_args(&args);
            assert!(reply.starts_with('*'), "round {round}: {script}: {reply}");
            all += &reply;
        }
    }
    for (chunk, digest) in fingerprint(&member.keyspace.view()) {
        all += &format!("{chunk:x} {digest:x}\n");
    }
    assert_eq!(format!("{:032x}", digest_of(all.as_bytes())), DIGEST);
}
