//! `cmsgpack`: MessagePack as Lua CMessagePack 0.4 writes and reads it.

use crate::frame::{Buffer, Error, Frame, Kind};
use crate::libs::{MAX_STACK, Module, check_stack};
use crate::numbers;

/// Tables nested deeper than this become `nil`.
const MAX_NESTING: usize = 16;

pub const MODULE: Module = Module {
    name: "cmsgpack",
    functions: &[
        ("pack", pack),
        ("unpack", |frame| unpack(frame, 0, 0)),
        ("unpack_one", |frame| {
            let offset = frame.optional_integer(2, 0)?;
            unpack(frame, 1, offset)
        }),
        ("unpack_limit", |frame| {
            let (limit, offset) = (frame.integer(2)?, frame.optional_integer(3, 0)?);
            unpack(frame, limit, offset)
        }),
    ],
    complete: Some(|frame| {
        for (name, text) in [
            ("_NAME", "cmsgpack"),
            ("_VERSION", "lua-cmsgpack 0.4.0"),
            ("_COPYRIGHT", "Copyright (C) 2012, Salvatore Sanfilippo"),
            ("_DESCRIPTION", "MessagePack C implementation for Lua"),
        ] {
            frame.push_string(text.as_bytes())?;
            frame.set_field(1, name)?;
        }
        Ok(0)
    }),
};

fn pack(frame: &mut Frame) -> Result<usize, Error> {
    let arguments = frame.arguments();
    if arguments == 0 {
        return Err(Error::Argument(0, "MessagePack pack needs input.".into()));
    }
    if 2 * arguments > MAX_STACK {
        return Err(Error::Argument(0, "Too many arguments for MessagePack pack.".into()));
    }
    let mut out = frame.buffer();
    for index in 1..=arguments {
        frame.push_value(index)?;
        encode(frame, &mut out, 0)?;
    }
    out.finish(frame)?;
    Ok(1)
}

/// Appends a number of elements or bytes in the shortest form: a part of the first byte, or 8, 16 or 32 bits after a
/// mark.
fn put_length(out: &mut Vec<u8>, length: usize, fixed_mark: u8, most_fixed: usize, marks: [Option<u8>; 3]) {
    let bytes = (length as u32).to_be_bytes();
    match marks {
        _ if length <= most_fixed => out.push(fixed_mark | length as u8),
        [Some(mark), ..] if length <= 0xff => out.extend_from_slice(&[mark, bytes[3]]),
        [_, Some(mark), _] if length <= 0xffff => out.extend_from_slice(&[mark, bytes[2], bytes[3]]),
        [.., mark] => {
            out.extend(mark);
            out.extend_from_slice(&bytes);
        }
    }
}

/// Appends the topmost value and pops it. `level` counts the tables around it.
fn encode(frame: &mut Frame, out: &mut Buffer, level: usize) -> Result<(), Error> {
    match frame.kind(-1) {
        Kind::String => {
            put_length(out, frame.len(-1), 0xa0, 31, [Some(0xd9), Some(0xda), Some(0xdb)]);
            out.append_value(frame, -1)?;
        }
        Kind::Boolean => out.push(if frame.truth(-1) { 0xc3 } else { 0xc2 }),
        Kind::Number => encode_number(out, frame.to_number(-1).unwrap_or(0.0)),
        Kind::Table if level < MAX_NESTING => encode_table(frame, out, level + 1)?,
        _ => out.push(0xc0),
    }
    frame.pop(1);
    out.reserve(frame, 0)
}

fn encode_number(out: &mut Vec<u8>, value: f64) {
    let integer = numbers::to_i64(value);
    if integer as f64 != value {
        let value = numbers::canonical(value);
        if f64::from(value as f32) == value {
            out.push(0xca);
            out.extend_from_slice(&(value as f32).to_be_bytes());
        } else {
            out.push(0xcb);
            out.extend_from_slice(&value.to_be_bytes());
        }
        return;
    }
    let bytes = integer.to_be_bytes();
    let (mark, length) = match integer {
        -32..=127 => return out.push(integer as u8),
        128..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..=-33 => (0xd0, 1),
        -0x8000..=-0x81 => (0xd1, 2),
        -0x8000_0000..=-0x8001 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    out.push(mark);
    out.extend_from_slice(&bytes[8 - length..]);
}

/// Appends the topmost value, a table: as an array if its keys are 1 to their number, otherwise as a map.
fn encode_table(frame: &mut Frame, out: &mut Buffer, level: usize) -> Result<(), Error> {
    let (mut count, mut largest, mut is_array, mut place) = (0, 0, true, 0);
    while let Some(next) = frame.pair(-1, place)? {
        if is_array {
            let key = if frame.kind(-2) == Kind::Number { frame.to_number(-2).unwrap_or(0.0) } else { 0.0 };
            is_array = key > 0.0 && f64::from(numbers::to_i32(key)) == key;
            largest = largest.max(numbers::to_i32(key));
        }
        frame.pop(2);
        (place, count) = (next, count + 1);
    }
    if is_array && largest == count {
        put_length(out, count as usize, 0x90, 15, [None, Some(0xdc), Some(0xdd)]);
        for index in 1..=count {
            frame.get(-1, index)?;
            encode(frame, out, level)?;
        }
        return Ok(());
    }
    put_length(out, count as usize, 0x80, 15, [None, Some(0xde), Some(0xdf)]);
    place = 0;
    while let Some(next) = frame.pair(-1, place)? {
        frame.push_value(-2)?;
        encode(frame, out, level)?;
        encode(frame, out, level)?;
        frame.pop(1);
        place = next;
    }
    Ok(())
}

/// Unpacks up to `limit` values from an offset on, and returns the next offset before them, or -1 at the end. Without
/// limit and offset it unpacks all, and returns only them.
fn unpack(frame: &mut Frame, limit: i64, offset: i64) -> Result<usize, Error> {
    let data = frame.string(1)?;
    if offset < 0 || limit < 0 {
        // The genuine library shows the length in place of the limit.
        let length = data.len();
        return Err(format!("Invalid request to unpack with offset of {offset} and limit of {length}.").into());
    }
    if offset as usize > data.len() {
        return Err(format!("Start offset {offset} greater than input length {}.", data.len()).into());
    }
    let unpacks_all = limit == 0 && offset == 0;
    let first = frame.top() + 1;
    let mut input = Input { rest: &data[offset as usize..] };
    let mut count = 0;
    while !input.rest.is_empty() && (unpacks_all || count < limit) {
        input.value(frame)?;
        count += 1;
    }
    if !unpacks_all {
        let next = if input.rest.is_empty() { -1.0 } else { (data.len() - input.rest.len()) as f64 };
        frame.push_number(next)?;
        frame.insert(first);
        count += 1;
    }
    Ok(count as usize)
}

/// A container that is being read. It is on the stack, below the key if that is complete.
struct Level {
    /// Pairs or elements that have not started yet.
    left: u32,
    /// The last index of an array; maps have none.
    index: Option<u32>,
    has_key: bool,
}

struct Input<'a> {
    rest: &'a [u8],
}

impl<'a> Input<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or("Missing bytes in input.")?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads a big-endian integer of this size in bytes.
    fn integer(&mut self, length: usize) -> Result<u64, Error> {
        Ok(self.take(length)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }

    /// Reads a value with all that it contains, and pushes it.
    fn value(&mut self, frame: &mut Frame) -> Result<(), Error> {
        let mut levels: Vec<Level> = Vec::new();
        loop {
            let container = self.item(frame)?;
            let mut is_complete = container.is_none();
            levels.extend(container);
            while let Some(level) = levels.last_mut() {
                if is_complete && level.has_key {
                    frame.set_pair(-3)?;
                }
                // A complete value that was no key's is the next key.
                level.has_key = is_complete && !level.has_key;
                if level.has_key {
                    break;
                }
                if level.left > 0 {
                    level.left -= 1;
                    if let Some(index) = &mut level.index {
                        *index += 1;
                        frame.push_number((*index).into())?;
                        level.has_key = true;
                    }
                    break;
                }
                levels.pop();
                is_complete = true;
            }
            if levels.is_empty() {
                return Ok(());
            }
        }
    }

    /// Reads one item and pushes its value. Returns the container if its items follow.
    fn item(&mut self, frame: &mut Frame) -> Result<Option<Level>, Error> {
        let mark = self.take(1)?[0];
        check_stack(frame, 1, "too many return values at once; use unpack_one or unpack_limit instead.")?;
        frame.charge(20)?;
        // The lengths in the marks 0x.., 0x..+1 and 0x..+2 double.
        let size = |first: u8| 1usize << (mark - first);
        let number = match mark {
            0x00..=0x7f => f64::from(mark),
            0xe0..=0xff => f64::from(mark as i8),
            0xca => f64::from(f32::from_bits(self.integer(4)? as u32)),
            0xcb => f64::from_bits(self.integer(8)?),
            // Lua's integers have a sign: large ones become negative.
            0xcc..=0xcf => self.integer(size(0xcc))? as i64 as f64,
            0xd0..=0xd3 => {
                let unused = 64 - 8 * size(0xd0);
                ((self.integer(size(0xd0))? << unused) as i64 >> unused) as f64
            }
            0xc0 => return frame.push_nil().and(Ok(None)),
            0xc2 | 0xc3 => return frame.push_boolean(mark == 0xc3).and(Ok(None)),
            0xa0..=0xbf | 0xd9..=0xdb => {
                let length = if mark < 0xc0 { u64::from(mark & 0x1f) } else { self.integer(size(0xd9))? };
                let text = self.take(length as usize)?;
                return frame.push_string(text).and(Ok(None));
            }
            0x80..=0x9f | 0xdc..=0xdf => {
                let (left, is_array) = match mark {
                    0x80..=0x9f => (u32::from(mark & 0x0f), mark >= 0x90),
                    0xdc | 0xdd => (self.integer(2 * size(0xdc))? as u32, true),
                    _ => (self.integer(2 * size(0xde))? as u32, false),
                };
                frame.push_table(0, 0)?;
                if is_array {
                    check_stack(frame, 1, "in function mp_decode_to_lua_array")?;
                }
                return Ok(Some(Level { left, index: is_array.then_some(0), has_key: false }));
            }
            _ => return Err("Bad data format in input.".into()),
        };
        frame.push_number(numbers::canonical(number))?;
        Ok(None)
    }
}
