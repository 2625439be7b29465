//! Lists the C functions of Lua itself that a script can reach.
//!
//! Before adding one, read its source: it must not depend on the machine, must check its integers, and must not work
//! for long without reaching a charge in `shim.h`.

#![allow(unsafe_code)]

use mlua_sys::*;

use crate::api::Rules;
use crate::base::WRAPPERS;
use crate::frame::{Error, Frame, enter};
use crate::libs::gfind;
use crate::state::evaluate_with;

/// `f()` is a result of `f`, and `f^1` its first upvalue. `*` marks a function that runs inside a wrapper of `base.rs`.
const STOCK: &str = "assert collectgarbage* coroutine.create* coroutine.resume* coroutine.running coroutine.status \
    coroutine.wrap() coroutine.wrap* coroutine.yield error gcinfo getfenv getmetatable ipairs ipairs^1 load loadstring \
    math.abs math.ceil math.deg math.floor math.fmod math.frexp math.ldexp math.max math.min math.modf math.rad math.sqrt \
    newproxy* next pairs pcall* rawequal rawget rawset select setfenv setmetatable* string.char string.dump string.len \
    string.lower string.reverse string.sub string.upper table.concat table.foreach table.foreachi table.getn table.insert \
    table.maxn table.remove table.setn table.sort tonumber tostring type unpack xpcall*";

/// Visits all values breadth first: fields, keys, metatables, environments, upvalues, and the results of calls. Each C
/// function gets the name of the first path to it.
const WALK: &str = r#"
local inspect = ...
local queue, seen, called, found = {}, {}, {}, {}
local function add(path, value)
    if value ~= nil and value == value and not seen[value] then
        seen[value] = true
        queue[#queue + 1] = {path, value}
    end
end
local function visit(path, value)
    local code, kind, metatable, environment, upvalues = inspect(value)
    if type(value) == "table" then
        local keys = {}
        for key in next, value do keys[#keys + 1] = key end
        table.sort(keys, function(a, b) return tostring(a) < tostring(b) end)
        for _, key in ipairs(keys) do
            add((path == "" and "" or path .. ".") .. tostring(key), rawget(value, key))
            add(path .. "<key>", key)
        end
    end
    add(path .. "<metatable>", metatable)
    add(path .. "<environment>", environment)
    for number, upvalue in pairs(upvalues) do add(path .. "^" .. number, upvalue) end
    if not code or called[code] then return end
    called[code] = true
    if kind then found[#found + 1] = path .. kind end
    if path:find("^redis%.p?call") or path == "setfenv" then return end
    for _, arguments in ipairs{{}, {{}}, {"a", "a"}, {true}, {1}, {function() end}, {"return 1"}} do
        local results = {pcall(value, unpack(arguments))}
        for number = 2, table.maxn(results) do add(path .. "()", results[number]) end
    end
end
local function drain()
    while #queue > 0 do visit(unpack(table.remove(queue, 1))) end
end
add("", _G)
drain()
add("<registry>", inspect())
for _, value in ipairs{"", 0, true, cjson.null, coroutine.create(drain)} do add("<" .. type(value) .. ">", value) end
drain()
table.sort(found)
return table.concat(found, " ")
"#;

/// Without an argument, returns the registry. Otherwise returns what identifies a C function's code, the suffix of its
/// name if the code is Lua's, and the value's metatable, environment and upvalues.
fn inspect(frame: &mut Frame) -> Result<usize, Error> {
    let state = frame.state();
    // Safety: a C function has room for 20 values, and allocations succeed.
    unsafe {
        if frame.arguments() == 0 {
            lua_pushvalue(state, LUA_REGISTRYINDEX);
            return Ok(1);
        }
        let code = lua_tocfunction(state, 1).map(|code| code as usize);
        let is_among = |codes: &[lua_CFunction]| codes.iter().any(|other| Some(*other as usize) == code);
        if is_among(&WRAPPERS) {
            lua_getupvalue(state, 1, 2);
            frame.push_string(b"*")?;
        } else if is_among(&[enter]) {
            lua_getupvalue(state, 1, 1);
            frame.push_nil()?;
        } else {
            code.map_or(Ok(()), |code| frame.push_number(code as f64))?;
            frame.push_string(b"")?;
            if code.is_none() || is_among(&[gfind::gfind, gfind::next]) {
                frame.pop(1);
                lua_settop(state, 3);
            }
        }
        lua_getmetatable(state, 1);
        lua_settop(state, 4);
        lua_getfenv(state, 1);
        frame.push_table(0, 0)?;
        for number in 1.. {
            // The upvalues of a Lua function are only what this test gave it.
            if code.is_none() || lua_getupvalue(state, 1, number).is_null() {
                break;
            }
            frame.set(-2, number)?;
        }
    }
    Ok(5)
}

#[test]
fn every_reachable_function_of_lua_is_listed() {
    for rules in [Rules::Estimated, Rules::Measured] {
        for for_libraries in [false, true] {
            assert_eq!(evaluate_with(WALK, rules, for_libraries, inspect), STOCK, "{rules:?}, {for_libraries}");
        }
    }
}
