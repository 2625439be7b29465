//! `cjson`: JSON with the choices and the error texts of Lua CJSON 2.1.

use crate::frame::{Buffer, Error, Frame, Kind, Native};
use crate::libs::json_text::{Token, Tokens, quote};
use crate::libs::{MAX_STACK, Module};
use crate::numbers;

pub const MODULE: Module = Module {
    name: "cjson",
    functions: &[],
    complete: Some(|frame| {
        set_up(frame)?;
        Ok(0)
    }),
};

/// The settings of a module, elements of a table that its functions share.
#[derive(Clone, Copy)]
#[repr(i32)]
enum Setting {
    SparseConvert = 1,
    SparseRatio,
    SparseSafe,
    EncodeDepth,
    DecodeDepth,
    Precision,
    KeepBuffer,
    EncodeInvalid,
    DecodeInvalid,
}

const DEFAULTS: [i32; 9] = [0, 2, 10, 1000, 1000, 14, 1, 0, 1];

const FUNCTIONS: &[(&str, Native)] = &[
    ("encode", encode),
    ("decode", decode),
    ("encode_sparse_array", |frame| {
        at_most(frame, 3)?;
        choose(frame, 1, Setting::SparseConvert, &["off", "on"])?;
        limit(frame, 2, Setting::SparseRatio, 0..=i32::MAX)?;
        limit(frame, 3, Setting::SparseSafe, 0..=i32::MAX)?;
        Ok(3)
    }),
    ("encode_max_depth", |frame| limit_only(frame, Setting::EncodeDepth, 1..=i32::MAX)),
    ("decode_max_depth", |frame| limit_only(frame, Setting::DecodeDepth, 1..=i32::MAX)),
    ("encode_number_precision", |frame| limit_only(frame, Setting::Precision, 1..=14)),
    // Kept for compatibility: there is no buffer to keep.
    ("encode_keep_buffer", |frame| choose_only(frame, Setting::KeepBuffer, &["off", "on"])),
    ("encode_invalid_numbers", |frame| choose_only(frame, Setting::EncodeInvalid, &["off", "on", "null"])),
    ("decode_invalid_numbers", |frame| choose_only(frame, Setting::DecodeInvalid, &["off", "on"])),
    ("new", |frame| {
        frame.push_table(0, 0)?;
        set_up(frame)?;
        Ok(1)
    }),
];

/// Fills the topmost value, a table, with the functions and settings of their own.
fn set_up(frame: &mut Frame) -> Result<(), Error> {
    let module = frame.top();
    frame.push_table(DEFAULTS.len(), 0)?;
    for (index, value) in (1..).zip(DEFAULTS) {
        frame.push_number(value.into())?;
        frame.set(-2, index)?;
    }
    for (name, function) in FUNCTIONS {
        frame.push_value(-1)?;
        frame.push_function(*function, 1)?;
        frame.set_field(module, name)?;
    }
    frame.pop(1);
    frame.push_null()?;
    frame.set_field(module, "null")?;
    for (name, text) in [("_NAME", "cjson"), ("_VERSION", "2.1.0")] {
        frame.push_string(text.as_bytes())?;
        frame.set_field(module, name)?;
    }
    Ok(())
}

fn setting(frame: &mut Frame, setting: Setting) -> Result<i32, Error> {
    frame.push_upvalue(1)?;
    frame.get(-1, setting as i32)?;
    let value = frame.to_number(-1).unwrap_or(0.0) as i32;
    frame.pop(2);
    Ok(value)
}

fn change(frame: &mut Frame, setting: Setting, value: i32) -> Result<(), Error> {
    frame.push_upvalue(1)?;
    frame.push_number(value.into())?;
    frame.set(-2, setting as i32)?;
    frame.pop(1);
    Ok(())
}

fn at_most(frame: &Frame, arguments: i32) -> Result<(), Error> {
    if frame.arguments() > arguments {
        return Err(Error::Argument(arguments + 1, "found too many arguments".into()));
    }
    Ok(())
}

fn is_given(frame: &Frame, index: i32) -> bool {
    !matches!(frame.kind(index), Kind::None | Kind::Nil)
}

/// Changes a setting to an integer if one is given, and pushes it.
fn limit(frame: &mut Frame, index: i32, name: Setting, range: std::ops::RangeInclusive<i32>) -> Result<(), Error> {
    if index <= frame.arguments() && is_given(frame, index) {
        let value = frame.integer(index)? as i32;
        if !range.contains(&value) {
            // The genuine library always blames the first argument.
            let message = format!("expected integer between {} and {}", range.start(), range.end());
            return Err(Error::Argument(1, message.into()));
        }
        change(frame, name, value)?;
    }
    let value = setting(frame, name)?;
    frame.push_number(value.into())
}

fn limit_only(frame: &mut Frame, name: Setting, range: std::ops::RangeInclusive<i32>) -> Result<usize, Error> {
    at_most(frame, 1)?;
    limit(frame, 1, name, range)?;
    Ok(1)
}

/// Changes a setting to a boolean or to one of these words if one is given, and pushes it.
fn choose(frame: &mut Frame, index: i32, name: Setting, words: &[&str]) -> Result<(), Error> {
    if index <= frame.arguments() && is_given(frame, index) {
        let value = if frame.kind(index) == Kind::Boolean {
            usize::from(frame.truth(index))
        } else {
            let word = frame.string(index)?;
            let invalid = || Error::Argument(index, [b"invalid option '", word, b"'"].concat());
            words.iter().position(|known| known.as_bytes() == word).ok_or_else(invalid)?
        };
        change(frame, name, value as i32)?;
    }
    match setting(frame, name)? {
        value @ 0..=1 => frame.push_boolean(value == 1),
        value => frame.push_string(words[value as usize].as_bytes()),
    }
}

fn choose_only(frame: &mut Frame, name: Setting, words: &[&str]) -> Result<usize, Error> {
    at_most(frame, 1)?;
    choose(frame, 1, name, words)?;
    Ok(1)
}

fn check_only_argument(frame: &Frame) -> Result<(), Error> {
    if frame.arguments() == 1 { Ok(()) } else { Err(Error::Argument(1, "expected 1 argument".into())) }
}

/// A container that is being written. It is on the stack, below the element that is next.
enum Level {
    Array { index: i32, length: i32 },
    Object { place: i32 },
}

struct Encoder<'a> {
    out: Buffer<'a>,
    levels: Vec<Level>,
    precision: usize,
    invalid_numbers: i32,
    max_depth: i32,
    sparse: [i32; 3],
}

fn cannot(kind: &str, reason: &str) -> Error {
    format!("Cannot serialise {kind}: {reason}").into()
}

fn encode(frame: &mut Frame) -> Result<usize, Error> {
    check_only_argument(frame)?;
    let mut encoder = Encoder {
        out: frame.buffer(),
        levels: Vec::new(),
        precision: setting(frame, Setting::Precision)? as usize,
        invalid_numbers: setting(frame, Setting::EncodeInvalid)?,
        max_depth: setting(frame, Setting::EncodeDepth)?,
        sparse: [
            setting(frame, Setting::SparseConvert)?,
            setting(frame, Setting::SparseRatio)?,
            setting(frame, Setting::SparseSafe)?,
        ],
    };
    frame.push_value(1)?;
    encoder.value(frame)?;
    while let Some(level) = encoder.levels.last_mut() {
        let out = &mut encoder.out;
        let end = match level {
            Level::Array { index, length } if index == length => b']',
            Level::Array { index, .. } => {
                if *index > 0 {
                    out.push(b',');
                }
                *index += 1;
                frame.get(-1, *index)?;
                encoder.value(frame)?;
                continue;
            }
            Level::Object { place } => {
                if *place > 0 {
                    // The last key.
                    frame.pop(1);
                }
                match frame.pair(-1, *place)? {
                    Some(next) => {
                        if *place > 0 {
                            out.push(b',');
                        }
                        *place = next;
                        encoder.key(frame)?;
                        encoder.value(frame)?;
                        continue;
                    }
                    None => b'}',
                }
            }
        };
        out.push(end);
        encoder.levels.pop();
        frame.pop(1);
    }
    encoder.out.finish(frame)?;
    Ok(1)
}

impl Encoder<'_> {
    /// Writes the topmost value and pops it, or only starts it if it is a table.
    fn value(&mut self, frame: &mut Frame) -> Result<(), Error> {
        self.out.reserve(frame, 0)?;
        match frame.kind(-1) {
            Kind::String => self.string(frame, -1)?,
            Kind::Number => self.number(frame, -1)?,
            Kind::Boolean if frame.truth(-1) => self.out.extend_from_slice(b"true"),
            Kind::Boolean => self.out.extend_from_slice(b"false"),
            Kind::Nil | Kind::Pointer => self.out.extend_from_slice(b"null"),
            Kind::Table => return self.table(frame),
            _ => return Err(cannot(frame.type_name(-1), "type not supported")),
        }
        frame.pop(1);
        Ok(())
    }

    /// Writes the key below the topmost value.
    fn key(&mut self, frame: &mut Frame) -> Result<(), Error> {
        match frame.kind(-2) {
            Kind::String => self.string(frame, -2)?,
            Kind::Number => {
                self.out.push(b'"');
                self.number(frame, -2)?;
                self.out.push(b'"');
            }
            _ => return Err(cannot(frame.type_name(-2), "table key must be a number or string")),
        }
        self.out.push(b':');
        Ok(())
    }

    fn string(&mut self, frame: &mut Frame, index: i32) -> Result<(), Error> {
        let text = frame.text(index)?.unwrap_or_default();
        // Control characters take six bytes each.
        let length = text.len() + 5 * text.iter().filter(|byte| byte.is_ascii_control()).count();
        self.out.reserve(frame, length)?;
        frame.charge(2 * length)?;
        quote(&mut self.out, frame.text(index)?.unwrap_or_default());
        Ok(())
    }

    fn number(&mut self, frame: &mut Frame, index: i32) -> Result<(), Error> {
        let value = frame.to_number(index).unwrap_or(0.0);
        frame.measure(if numbers::is_short_integer(value, self.precision) { 20 } else { 500 })?;
        match self.invalid_numbers {
            _ if value.is_finite() => numbers::write_digits(&mut self.out, value, self.precision),
            0 => return Err(cannot("number", "must not be NaN or Inf")),
            1 if value.is_nan() => self.out.extend_from_slice(b"nan"),
            1 => numbers::write(&mut self.out, value),
            _ => self.out.extend_from_slice(b"null"),
        }
        Ok(())
    }

    fn table(&mut self, frame: &mut Frame) -> Result<(), Error> {
        let depth = self.levels.len() as i32 + 1;
        // Room for a key and a value.
        if depth > self.max_depth || frame.top() + 2 > MAX_STACK {
            return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
        }
        let length = self.array_length(frame)?;
        if length > 0 {
            self.out.push(b'[');
            self.levels.push(Level::Array { index: 0, length });
        } else {
            self.out.push(b'{');
            self.levels.push(Level::Object { place: 0 });
        }
        Ok(())
    }

    /// The largest index if the topmost value is an array, otherwise 0 or less.
    fn array_length(&self, frame: &mut Frame) -> Result<i32, Error> {
        let (mut largest, mut count, mut place) = (0i32, 0i32, 0);
        while let Some(next) = frame.pair(-1, place)? {
            let key = if frame.kind(-2) == Kind::Number { frame.to_number(-2) } else { None };
            frame.pop(2);
            let Some(key) = key.filter(|key| *key >= 1.0 && key.floor() == *key) else { return Ok(-1) };
            if key > f64::from(largest) {
                largest = numbers::to_i32(key);
            }
            (place, count) = (next, count + 1);
        }
        let [converts, ratio, safe] = self.sparse;
        if ratio > 0 && largest > count.wrapping_mul(ratio) && largest > safe {
            return if converts == 1 { Ok(-1) } else { Err(cannot("table", "excessively sparse array")) };
        }
        Ok(largest)
    }
}

/// What the decoder expects after a value, besides a comma.
#[derive(Clone, Copy)]
enum Open {
    /// The number of elements.
    Array(i32),
    Object,
}

struct Decoder<'a> {
    tokens: Tokens<'a>,
    levels: Vec<Open>,
    max_depth: i32,
}

fn decode(frame: &mut Frame) -> Result<usize, Error> {
    check_only_argument(frame)?;
    let text = frame.string(1)?;
    if text.len() >= 2 && text[..2].contains(&0) {
        return Err("JSON parser does not support UTF-16 or UTF-32".into());
    }
    frame.charge(if frame.is_measured() { text.len() / 32 } else { text.len() })?;
    let accepts_all_numbers = setting(frame, Setting::DecodeInvalid)? == 1;
    let max_depth = setting(frame, Setting::DecodeDepth)?;
    let mut decoder = Decoder { tokens: Tokens::new(text, accepts_all_numbers), levels: Vec::new(), max_depth };
    let first = decoder.tokens.next();
    let result = decoder.value(frame, first).and_then(|()| match decoder.tokens.next() {
        Token::End => Ok(1),
        token => Err(decoder.unexpected("the end", &token)),
    });
    frame.measure(2 * decoder.tokens.at)?;
    result
}

impl Decoder<'_> {
    fn unexpected(&self, expected: &str, found: &Token) -> Error {
        format!("Expected {expected} but found {} at character {}", found.name(), self.tokens.start + 1).into()
    }

    /// Pushes the value that starts with a token.
    fn value(&mut self, frame: &mut Frame, mut token: Token) -> Result<(), Error> {
        loop {
            match token {
                Token::String => frame.push_string(&self.tokens.string)?,
                Token::Number(value) => {
                    frame.measure(if self.tokens.at - self.tokens.start > 20 { 300 } else { 30 })?;
                    frame.push_number(value)?;
                }
                Token::Boolean(value) => frame.push_boolean(value)?,
                Token::Null => frame.push_null()?,
                Token::ObjectStart => {
                    self.open(frame, Open::Object, 3)?;
                    token = self.tokens.next();
                    if token != Token::ObjectEnd {
                        token = self.key(frame, &token)?;
                        continue;
                    }
                    self.levels.pop();
                }
                Token::ArrayStart => {
                    self.open(frame, Open::Array(0), 2)?;
                    token = self.tokens.next();
                    if token != Token::ArrayEnd {
                        continue;
                    }
                    self.levels.pop();
                }
                _ => return Err(self.unexpected("value", &token)),
            }
            match self.finish(frame)? {
                Some(next) => token = next,
                None => return Ok(()),
            }
        }
    }

    fn open(&mut self, frame: &mut Frame, level: Open, slots: i32) -> Result<(), Error> {
        self.levels.push(level);
        let depth = self.levels.len();
        if depth > self.max_depth as usize || frame.top() + slots > MAX_STACK {
            let at = self.tokens.at;
            return Err(format!("Found too many nested data structures ({depth}) at character {at}").into());
        }
        frame.push_table(0, 0)
    }

    /// Pushes a key. Returns the first token of its value.
    fn key(&mut self, frame: &mut Frame, token: &Token) -> Result<Token, Error> {
        if *token != Token::String {
            return Err(self.unexpected("object key string", token));
        }
        frame.push_string(&self.tokens.string)?;
        match self.tokens.next() {
            Token::Colon => Ok(self.tokens.next()),
            token => Err(self.unexpected("colon", &token)),
        }
    }

    /// Puts the topmost value into its container, as often as containers end after it. Returns the first token of the
    /// next value.
    fn finish(&mut self, frame: &mut Frame) -> Result<Option<Token>, Error> {
        while let Some(level) = self.levels.last_mut() {
            let (end, expected) = match level {
                Open::Object => {
                    frame.set_pair(-3)?;
                    (Token::ObjectEnd, "comma or object end")
                }
                Open::Array(count) => {
                    *count += 1;
                    frame.set(-2, *count)?;
                    (Token::ArrayEnd, "comma or array end")
                }
            };
            let is_object = end == Token::ObjectEnd;
            match self.tokens.next() {
                Token::Comma => {
                    let token = self.tokens.next();
                    return Ok(Some(if is_object { self.key(frame, &token)? } else { token }));
                }
                token if token == end => self.levels.pop(),
                token => return Err(self.unexpected(expected, &token)),
            };
        }
        Ok(None)
    }
}
