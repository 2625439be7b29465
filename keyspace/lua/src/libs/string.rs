//! `string`: patterns, formats, and what takes more time than its arguments suggest. The rest is Lua's own.

use std::ops::Range;

use crate::frame::{Buffer, Error, Frame, Kind};
use crate::libs::pattern::{Captured, Fault, Matcher, c_str, is_plain};
use crate::libs::{Module, check_stack};
use crate::numbers::{self, Layout};

/// Nanoseconds that a step of a match takes.
const STEP: u64 = 4;

pub const MODULE: Module = Module {
    name: "string",
    functions: &[
        ("byte", byte),
        ("find", |frame| search(frame, true)),
        ("format", format),
        ("gmatch", gmatch),
        ("gsub", gsub),
        ("match", |frame| search(frame, false)),
        ("rep", rep),
    ],
    // Scripts must not change what strings do.
    complete: Some(|frame| {
        frame.push_string(b"")?;
        if frame.metatable(-1)? {
            frame.protect(-1, true);
        }
        Ok(0)
    }),
};

/// Translates a position of a script, where -1 is the last byte, to one that counts from 1; 0 is before the start.
fn position(position: i64, length: usize) -> usize {
    let position = if position < 0 { position.saturating_add(length as i64 + 1) } else { position };
    position.max(0) as usize
}

fn byte(frame: &mut Frame) -> Result<usize, Error> {
    let text = frame.string(1)?;
    let first = position(frame.optional_integer(2, 1)?, text.len());
    let last = position(frame.optional_integer(3, first as i64)?, text.len()).min(text.len());
    let Some(bytes) = text.get(first.max(1) - 1..last) else { return Ok(0) };
    check_stack(frame, bytes.len(), "string slice too long")?;
    frame.charge(bytes.len())?;
    for byte in bytes {
        frame.push_number(f64::from(*byte))?;
    }
    Ok(bytes.len())
}

fn rep(frame: &mut Frame) -> Result<usize, Error> {
    let text = frame.string(1)?;
    // The count has 32 bits.
    let count = (frame.integer(2)? as i32).max(0) as usize;
    let length = text.len().saturating_mul(count);
    frame.check_memory(length)?;
    // The text is built outside the heap, and then copied.
    frame.announce(2 * length)?;
    frame.push_string(&text.repeat(if length == 0 { 0 } else { count }))?;
    Ok(1)
}

/// Lets a matcher work within the budget.
fn limited<T>(
    frame: &mut Frame,
    matcher: &mut Matcher,
    work: impl FnOnce(&mut Matcher) -> Result<T, Fault>,
) -> Result<T, Error> {
    let steps = frame.left() / STEP;
    matcher.steps = steps;
    let result = work(matcher);
    frame.charge(((steps - matcher.steps) * STEP) as usize)?;
    if result.as_ref().is_err_and(|fault| *fault == Fault::Exhausted) {
        // More than is left: the script ends.
        frame.charge(frame.left() as usize + 1)?;
    }
    result.map_err(raise)
}

fn raise(fault: Fault) -> Error {
    match fault {
        Fault::Malformed(message) => message.into(),
        Fault::Exhausted => Error::Stop,
    }
}

/// Pushes a capture; `text` is the index of the text.
fn push_capture(
    frame: &mut Frame,
    matcher: &Matcher,
    text: i32,
    index: usize,
    whole: &Range<usize>,
) -> Result<(), Error> {
    match matcher.capture(index, whole).map_err(raise)? {
        Captured::Part(part) => frame.push_part(text, part),
        Captured::Position(position) => frame.push_number(position as f64),
    }
}

/// Pushes all captures, or the whole match if there are none. Returns their number.
fn push_captures(frame: &mut Frame, matcher: &Matcher, text: i32, whole: &Range<usize>) -> Result<usize, Error> {
    let count = matcher.captures().max(1);
    for index in 0..count {
        push_capture(frame, matcher, text, index, whole)?;
    }
    Ok(count)
}

/// `string.find` and `string.match`.
fn search(frame: &mut Frame, gives_position: bool) -> Result<usize, Error> {
    let (text, pattern) = (frame.string(1)?, frame.string(2)?);
    let from = position(frame.optional_integer(3, 1)?, text.len()).clamp(1, text.len() + 1) - 1;
    frame.charge(2 * pattern.len())?;
    if gives_position && (frame.truth(4) || is_plain(pattern)) {
        if !frame.is_measured() {
            frame.charge((text.len() - from) / 8)?;
        }
        let found = memchr::memmem::find(&text[from..], pattern);
        // The search for several bytes slows down in a text that almost matches everywhere.
        frame.measure(20 + found.unwrap_or(text.len() - from) / if pattern.len() > 1 { 2 } else { 16 })?;
        let Some(found) = found else {
            frame.push_nil()?;
            return Ok(1);
        };
        frame.push_number((from + found + 1) as f64)?;
        frame.push_number((from + found + pattern.len()) as f64)?;
        return Ok(2);
    }
    let (is_anchored, pattern) = anchor(pattern);
    let mut matcher = Matcher::new(text, pattern, frame.is_measured());
    let found = limited(frame, &mut matcher, |matcher| match is_anchored {
        true => Ok(matcher.match_at(from)?.map(|end| from..end)),
        false => matcher.find(from),
    })?;
    let Some(whole) = found else {
        frame.push_nil()?;
        return Ok(1);
    };
    if !gives_position {
        return push_captures(frame, &matcher, 1, &whole);
    }
    frame.push_number((whole.start + 1) as f64)?;
    frame.push_number(whole.end as f64)?;
    // Without captures, the positions say it all.
    Ok(2 + if matcher.captures() == 0 { 0 } else { push_captures(frame, &matcher, 1, &whole)? })
}

/// Splits off the `^` of a pattern that matches only at the start.
fn anchor(pattern: &[u8]) -> (bool, &[u8]) {
    pattern.strip_prefix(b"^").map_or((false, pattern), |pattern| (true, pattern))
}

/// Returns an iterator with the text, the pattern and the position to continue from as its upvalues.
pub fn gmatch(frame: &mut Frame) -> Result<usize, Error> {
    frame.string(1)?;
    frame.string(2)?;
    frame.push_value(1)?;
    frame.push_value(2)?;
    frame.push_number(0.0)?;
    frame.push_function(gmatch_next, 3)?;
    Ok(1)
}

fn gmatch_next(frame: &mut Frame) -> Result<usize, Error> {
    let (text, pattern) = (frame.upvalue_string(1)?, frame.upvalue_string(2)?);
    frame.charge(pattern.len() / 8)?;
    frame.push_upvalue(1)?;
    let index = frame.top();
    frame.push_upvalue(3)?;
    let from = frame.to_number(-1).unwrap_or(0.0) as usize;
    // A `^` is an ordinary character here.
    let mut matcher = Matcher::new(text, pattern, frame.is_measured());
    let Some(whole) = limited(frame, &mut matcher, |matcher| matcher.find(from))? else { return Ok(0) };
    // After an empty match, go on at the next byte.
    frame.push_number(whole.end.max(whole.start + 1) as f64)?;
    frame.set_upvalue(3);
    push_captures(frame, &matcher, index, &whole)
}

fn gsub(frame: &mut Frame) -> Result<usize, Error> {
    let (text, pattern) = (frame.string(1)?, frame.string(2)?);
    let kind = frame.kind(3);
    let limit = frame.optional_integer(4, text.len() as i64 + 1)? as i32;
    let (is_anchored, pattern) = anchor(pattern);
    let template = match kind {
        Kind::Number | Kind::String => Some(frame.string(3)?),
        Kind::Function | Kind::Table => None,
        _ => return Err(Error::Argument(3, "string/function/table expected".into())),
    };
    let mut matcher = Matcher::new(text, pattern, frame.is_measured());
    frame.measure(pattern.len() / 16)?;
    let mut out = frame.buffer();
    let (mut at, mut count) = (0, 0);
    while count < limit {
        let found = limited(frame, &mut matcher, |matcher| matcher.match_at(at))?.map(|end| at..end);
        if let Some(whole) = &found {
            count += 1;
            match template {
                Some(template) => fill_in(frame, &matcher, template, whole, &mut out)?,
                None => replace(frame, &matcher, kind == Kind::Function, whole, &mut out)?,
            }
        }
        match found {
            Some(whole) if !whole.is_empty() => at = whole.end,
            _ if at < text.len() => {
                out.push(text[at]);
                at += 1;
            }
            _ => break,
        }
        if is_anchored {
            break;
        }
    }
    out.append(frame, &text[at..])?;
    out.finish(frame)?;
    frame.push_number(count.into())?;
    Ok(2)
}

/// Appends the replacement that a string describes: `%1` is a capture, `%0` the match, `%%` a percent sign.
fn fill_in(
    frame: &mut Frame,
    matcher: &Matcher,
    template: &[u8],
    whole: &Range<usize>,
    out: &mut Buffer,
) -> Result<(), Error> {
    let mut rest = template;
    while let Some(mark) = memchr::memchr(b'%', rest) {
        out.append(frame, &rest[..mark])?;
        // A percent sign at the end stands for the zero byte that ends C's strings.
        let escaped = rest.get(mark + 1).copied().unwrap_or(0);
        rest = rest.get(mark + 2..).unwrap_or_default();
        if !escaped.is_ascii_digit() {
            out.push(escaped);
            continue;
        }
        let captured = match escaped {
            b'0' => Ok(Captured::Part(whole.clone())),
            _ => matcher.capture(usize::from(escaped - b'1'), whole),
        };
        match captured.map_err(raise)? {
            Captured::Part(part) => out.append(frame, &matcher.text[part])?,
            Captured::Position(position) => numbers::write(out, position as f64),
        }
    }
    out.append(frame, rest)
}

/// Appends the replacement that a function or a table gives.
fn replace(
    frame: &mut Frame,
    matcher: &Matcher,
    is_function: bool,
    whole: &Range<usize>,
    out: &mut Buffer,
) -> Result<(), Error> {
    if is_function {
        frame.push_value(3)?;
        let arguments = push_captures(frame, matcher, 1, whole)?;
        frame.call(arguments as i32, Some(1))?;
    } else {
        push_capture(frame, matcher, 1, 0, whole)?;
        frame.index(3)?;
    }
    match frame.kind(-1) {
        Kind::Number | Kind::String => {}
        _ if frame.truth(-1) => {
            return Err(format!("invalid replacement value (a {})", frame.type_name(-1)).into());
        }
        // Without a replacement, the text stays.
        _ => {
            frame.pop(1);
            frame.push_part(1, whole.clone())?;
        }
    }
    out.append_value(frame, -1)?;
    frame.pop(1);
    Ok(())
}

fn format(frame: &mut Frame) -> Result<usize, Error> {
    let mut rest = frame.string(1)?;
    let mut out = frame.buffer();
    let mut argument = 1;
    while let Some(mark) = memchr::memchr(b'%', rest) {
        out.append(frame, &rest[..mark])?;
        rest = &rest[mark + 1..];
        if let [b'%', after @ ..] = rest {
            out.push(b'%');
            rest = after;
            continue;
        }
        argument += 1;
        if argument > frame.arguments() {
            return Err(Error::Argument(argument, "no value".into()));
        }
        let (layout, length) = layout(rest)?;
        frame.charge(if frame.is_measured() { 100 } else { 50 * (1 + layout.precision.unwrap_or(0)) })?;
        let conversion = rest.get(length).copied().unwrap_or(0);
        rest = rest.get(length + 1..).unwrap_or_default();
        item(frame, argument, conversion, &layout, &mut out)?;
    }
    out.append(frame, rest)?;
    out.finish(frame)?;
    Ok(1)
}

/// Reads flags, width and precision of a conversion. Returns their length, too.
fn layout(text: &[u8]) -> Result<(Layout, usize), Error> {
    let flags = text.iter().take_while(|byte| b"-+ #0".contains(byte)).count();
    if flags > 5 {
        return Err("invalid format (repeated flags)".into());
    }
    let has = |flag| text[..flags].contains(&flag);
    let number = |from: usize| {
        let digits = text[from..].iter().take(2).take_while(|byte| byte.is_ascii_digit());
        digits.fold((0, from), |(value, end), digit| (value * 10 + usize::from(digit - b'0'), end + 1))
    };
    let (width, mut end) = number(flags);
    let mut precision = None;
    if text.get(end) == Some(&b'.') {
        let (value, after) = number(end + 1);
        (precision, end) = (Some(value), after);
    }
    if text.get(end).is_some_and(u8::is_ascii_digit) {
        return Err("invalid format (width or precision too long)".into());
    }
    let layout = Layout {
        left: has(b'-'),
        plus: has(b'+'),
        blank: has(b' '),
        alternate: has(b'#'),
        zeros: has(b'0'),
        width,
        precision,
    };
    Ok((layout, end))
}

/// Appends one argument in the way that the conversion asks for.
fn item(frame: &mut Frame, index: i32, conversion: u8, layout: &Layout, out: &mut Buffer) -> Result<(), Error> {
    match conversion {
        b'c' => {
            let mut text = Vec::new();
            layout.pad(&mut text, "", &[numbers::to_i32(frame.number(index)?) as u8], false);
            // C's strings end here.
            out.extend_from_slice(c_str(&text));
        }
        b'd' | b'i' => layout.signed(out, numbers::to_i64(frame.number(index)?)),
        b'o' | b'u' | b'x' | b'X' => layout.unsigned(out, conversion, numbers::to_u64(frame.number(index)?)),
        b'e' | b'E' | b'f' | b'g' | b'G' => {
            let number = frame.number(index)?;
            frame.measure(numbers::writing_time(number, conversion, layout.precision.unwrap_or(6)))?;
            layout.float(out, conversion, number);
        }
        b'q' => {
            let text = frame.string(index)?;
            frame.measure(2 * text.len())?;
            out.append(frame, b"\"")?;
            for part in text.split_inclusive(|byte| b"\"\\\n\r\0".contains(byte)) {
                let (plain, escaped) = match part {
                    [plain @ .., b'\r'] => (plain, &b"\\r"[..]),
                    [plain @ .., 0] => (plain, &b"\\000"[..]),
                    [plain @ .., b'"'] => (plain, &b"\\\""[..]),
                    [plain @ .., b'\\'] => (plain, &b"\\\\"[..]),
                    [plain @ .., b'\n'] => (plain, &b"\\\n"[..]),
                    plain => (plain, &b""[..]),
                };
                out.append(frame, plain)?;
                out.extend_from_slice(escaped);
            }
            out.push(b'"');
        }
        b's' => {
            let text = frame.string(index)?;
            // Long strings are copied as they are, short ones up to their first zero byte.
            if layout.precision.is_none() && text.len() >= 100 {
                return out.append(frame, text);
            }
            layout.pad(out, "", c_str(&text[..layout.precision.unwrap_or(text.len()).min(text.len())]), false);
        }
        _ => {
            let mut message = b"invalid option '%".to_vec();
            message.extend((conversion != 0).then_some(conversion));
            message.extend_from_slice(b"' to 'format'");
            return Err(Error::Message(message));
        }
    }
    Ok(())
}
