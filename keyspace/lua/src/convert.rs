//! Replies as Lua values, and Lua values as replies.

use crate::frame::{Error, Frame, Kind};
use crate::numbers;

/// Tables within tables that a reply may have. Redis ends such a reply with the same error, but deeper.
const DEPTH: usize = 200;

/// Pushes a table with one field, whose value is on top.
fn wrap(frame: &mut Frame, name: &str) -> Result<(), Error> {
    frame.push_table(0, 1)?;
    frame.insert(-2);
    frame.set_field(-2, name)
}

/// Pushes an error as scripts see it: a table with a field `err`, which starts with a code.
pub fn push_error(frame: &mut Frame, error: &str) -> Result<(), Error> {
    push_error_bytes(frame, error.as_bytes())
}

/// Like [`push_error`]. With a leading `-`, the text has a code already, unless it is a single word.
pub fn push_error_bytes(frame: &mut Frame, error: &[u8]) -> Result<(), Error> {
    let text = match error.strip_prefix(b"-") {
        Some(text) if text.contains(&b' ') => text.to_vec(),
        text => [b"ERR ", text.unwrap_or(error)].concat(),
    };
    let length = text.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
    frame.push_string(&text[..length])?;
    wrap(frame, "err")
}

/// Reads a line of a reply, without its end.
fn line<'r>(reply: &mut &'r [u8]) -> &'r [u8] {
    let end = reply.iter().position(|byte| *byte == b'\r').unwrap_or(reply.len());
    let line = &reply[..end];
    *reply = reply.get(end + 2..).unwrap_or_default();
    line
}

/// Parses the number in a line.
fn integer(line: &[u8]) -> Option<i64> {
    let (sign, digits) = line.strip_prefix(b"-").map_or((1, line), |digits| (-1, digits));
    let add = |sum: i64, byte: &u8| sum.checked_mul(10)?.checked_add(sign * i64::from(char::from(*byte).to_digit(10)?));
    digits.iter().try_fold(0, add).filter(|_| !digits.is_empty())
}

fn length(line: &[u8]) -> Option<usize> {
    usize::try_from(integer(line)?).ok()
}

/// Reads a text of a known length.
fn text<'r>(reply: &mut &'r [u8], length: usize) -> &'r [u8] {
    let text = &reply[..length.min(reply.len())];
    *reply = reply.get(length + 2..).unwrap_or_default();
    text
}

/// Pushes what a command replied, and removes it from `reply`.
pub fn push_reply(frame: &mut Frame, reply: &mut &[u8]) -> Result<(), Error> {
    let Some(kind) = reply.first().copied() else { return frame.push_nil() };
    *reply = &reply[1..];
    let head = line(reply);
    match kind {
        b'+' => {
            frame.push_string(head)?;
            wrap(frame, "ok")
        }
        b'-' => {
            push_error_bytes(frame, &[b"-", head].concat())?;
            frame.push_boolean(true)?;
            frame.set_field(-2, "ignore_error_stats_update")
        }
        b':' => frame.push_number(integer(head).unwrap_or(0) as f64),
        b'$' => match length(head) {
            Some(length) => frame.push_string(text(reply, length)),
            None => frame.push_boolean(false),
        },
        b'*' | b'>' => {
            let Some(length) = length(head) else { return frame.push_boolean(false) };
            frame.push_table(length, 0)?;
            for element in 1..=length {
                push_reply(frame, reply)?;
                frame.set(-2, element as i32)?;
            }
            Ok(())
        }
        b'%' => {
            frame.push_table(0, 0)?;
            for _ in 0..length(head).unwrap_or(0) {
                push_reply(frame, reply)?;
                push_reply(frame, reply)?;
                frame.set_pair(-3)?;
            }
            wrap(frame, "map")
        }
        b'~' => {
            frame.push_table(0, 0)?;
            for _ in 0..length(head).unwrap_or(0) {
                push_reply(frame, reply)?;
                frame.push_boolean(true)?;
                frame.set_pair(-3)?;
            }
            wrap(frame, "set")
        }
        b'|' => {
            for _ in 0..2 * length(head).unwrap_or(0) {
                push_reply(frame, reply)?;
                frame.pop(1);
            }
            push_reply(frame, reply)
        }
        b'_' => frame.push_nil(),
        b'#' => frame.push_boolean(head == b"t"),
        b',' => {
            frame.push_number(numbers::parse(head).0)?;
            wrap(frame, "double")
        }
        b'(' => {
            frame.push_string(head)?;
            wrap(frame, "big_number")
        }
        b'=' => {
            let verbatim = text(reply, length(head).unwrap_or(0));
            let (format, text) = verbatim.split_at(verbatim.len().min(3));
            frame.push_table(0, 2)?;
            frame.push_string(text.get(1..).unwrap_or_default())?;
            frame.set_field(-2, "string")?;
            frame.push_string(format)?;
            frame.set_field(-2, "format")?;
            wrap(frame, "verbatim_string")
        }
        _ => frame.push_nil(),
    }
}

/// Appends a line, whose text must not contain another.
fn write_line(out: &mut Vec<u8>, kind: u8, text: &[u8]) {
    out.push(kind);
    out.extend(text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }));
    out.extend_from_slice(b"\r\n");
}

/// Writes a number in decimal digits at the end of a buffer with room for them and a sign. Returns where it starts.
#[inline]
fn put_at_end(buffer: &mut [u8], number: i64) -> usize {
    let mut at = buffer.len();
    let mut left = number.unsigned_abs();
    loop {
        at -= 1;
        buffer[at] = b'0' + (left % 10) as u8;
        left /= 10;
        if left == 0 {
            break;
        }
    }

    if number < 0 {
        at -= 1;
        buffer[at] = b'-';
    }
    at
}

/// A sign and 19 digits.
const INTEGER_BYTES: usize = 20;

/// Appends a number in decimal digits.
pub fn write_integer(out: &mut Vec<u8>, number: i64) {
    let mut text = [0; INTEGER_BYTES];
    let start = put_at_end(&mut text, number);
    out.extend_from_slice(&text[start..]);
}

/// Appends a line with a number.
fn write_number(out: &mut Vec<u8>, kind: u8, number: i64) {
    let mut line = [0; 1 + INTEGER_BYTES + 2];
    let (text, end) = line.split_at_mut(1 + INTEGER_BYTES);
    end.copy_from_slice(b"\r\n");

    let start = put_at_end(text, number) - 1;
    line[start] = kind;
    out.extend_from_slice(&line[start..]);
}

fn write_bulk(out: &mut Vec<u8>, text: &[u8]) {
    write_number(out, b'$', text.len() as i64);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

/// Appends an error reply.
pub fn write_error(out: &mut Vec<u8>, text: &[u8]) {
    let end = text.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
    write_line(out, b'-', &text[..end]);
}

/// Fields that turn a table into a special reply. If a table has several, the first one in this list counts.
const FIELDS: [(&str, Kind); 7] = [
    ("err", Kind::String),
    ("ok", Kind::String),
    ("double", Kind::Number),
    ("big_number", Kind::String),
    ("verbatim_string", Kind::Table),
    ("map", Kind::Table),
    ("set", Kind::Table),
];

/// Pops a value and appends it as a reply to a client that speaks RESP3 or not.
pub fn write_value(frame: &mut Frame, out: &mut Vec<u8>, resp3: bool, depth: usize) -> Result<(), Error> {
    let before = out.len();
    frame.check_memory(before)?;
    // The buffer is copied when it grows.
    frame.announce(2 * before)?;

    match frame.kind(-1) {
        Kind::String => {
            frame.announce(2 * before + frame.len(-1))?;
            write_bulk(out, frame.text(-1)?.unwrap_or_default());
        }
        Kind::Number => write_number(out, b':', numbers::to_i64(frame.to_number(-1).unwrap_or(0.0))),
        Kind::Boolean => {
            let value = frame.truth(-1);
            let script3 = frame.context().resp3;
            out.extend_from_slice(match (value, script3, resp3) {
                (true, true, true) => b"#t\r\n",
                (true, ..) => b":1\r\n",
                (false, true, true) => b"#f\r\n",
                (false, true, false) => b":0\r\n",
                (false, false, true) => b"_\r\n",
                (false, false, false) => b"$-1\r\n",
            });
        }
        Kind::Table if depth >= DEPTH => write_error(out, b"ERR reached lua stack limit"),
        Kind::Table => write_table(frame, out, resp3, depth)?,
        _ => out.extend_from_slice(if resp3 { b"_\r\n" } else { b"$-1\r\n" }),
    }
    frame.pop(1);
    frame.charge(20 + out.len().saturating_sub(before) / 8)
}

/// Appends the table on top.
fn write_table(frame: &mut Frame, out: &mut Vec<u8>, resp3: bool, depth: usize) -> Result<(), Error> {
    let is_searched = frame.may_have_fields(-1) || frame.context().host.has_legacy_replies();
    for (name, kind) in FIELDS.into_iter().take_while(|_| is_searched) {
        frame.get_field(-1, name)?;
        if frame.kind(-1) == kind && write_field(frame, out, name, resp3, depth)? {
            frame.pop(1);
            return Ok(());
        }
        frame.pop(1);
    }
    let mut length = 0;
    loop {
        frame.get(-1, length + 1)?;
        let ends = frame.kind(-1) == Kind::Nil;
        frame.pop(1);
        if ends {
            break;
        }
        length += 1;
    }
    frame.charge(5 * length as usize)?;
    write_number(out, b'*', length.into());
    for element in 1..=length {
        frame.get(-1, element)?;
        write_value(frame, out, resp3, depth + 1)?;
    }
    Ok(())
}

/// Appends the value on top, which a table has under this name. Returns `false` if the table means something else.
fn write_field(frame: &mut Frame, out: &mut Vec<u8>, name: &str, resp3: bool, depth: usize) -> Result<bool, Error> {
    match name {
        "double" => {
            let number = frame.to_number(-1).unwrap_or(0.0);
            frame.measure(300)?;
            let text = frame.context().host.format_double(number);
            if resp3 { write_line(out, b',', text.as_bytes()) } else { write_bulk(out, text.as_bytes()) }
        }
        "verbatim_string" => {
            frame.get_field(-1, "format")?;
            frame.get_field(-2, "string")?;
            let complete = frame.kind(-2) == Kind::String && frame.kind(-1) == Kind::String;
            if complete {
                let mut format: Vec<u8> = frame.text(-2)?.unwrap_or_default().iter().take(3).copied().collect();
                format.resize(3, b' ');
                let text = frame.text(-1)?.unwrap_or_default();
                if resp3 {
                    write_number(out, b'=', text.len() as i64 + 4);
                    out.extend_from_slice(&[&format, &b":"[..], text, b"\r\n"].concat());
                } else {
                    write_bulk(out, text);
                }
            }
            frame.pop(2);
            return Ok(complete);
        }
        "map" | "set" => {
            let (mut length, mut place) = (0usize, 0);
            while let Some(next) = frame.pair(-1, place)? {
                frame.pop(2);
                (length, place) = (length + 1, next);
            }
            frame.charge(10 * length)?;
            let write_header = |out: &mut Vec<u8>, pairs: usize| match (name, resp3) {
                ("map", true) => write_number(out, b'%', pairs as i64),
                ("map", false) => write_number(out, b'*', 2 * pairs as i64),
                (_, true) => write_number(out, b'~', pairs as i64),
                (_, false) => write_number(out, b'*', pairs as i64),
            };
            let start = out.len();
            write_header(out, length);
            let (header, mut written, mut place) = (start..out.len(), 0, 0);
            while let Some(next) = frame.pair(-1, place)? {
                (written, place) = (written + 1, next);
                frame.push_value(-2)?;
                write_value(frame, out, resp3, depth + 1)?;
                if name == "map" {
                    write_value(frame, out, resp3, depth + 1)?;
                } else {
                    frame.pop(1);
                }
                frame.pop(1);
            }
            // The collector may have removed pairs of a weak table meanwhile.
            if written != length && !frame.context().host.has_legacy_replies() {
                let mut exact = Vec::new();
                write_header(&mut exact, written);
                out.splice(header, exact);
            }
        }
        _ => {
            frame.measure(frame.len(-1))?;
            let text = frame.text(-1)?.unwrap_or_default();
            match name {
                "err" => write_error(out, text),
                "ok" => write_line(out, b'+', text),
                _ if resp3 => write_line(out, b'(', text),
                _ => write_bulk(out, text),
            }
        }
    }
    Ok(true)
}
