//! `struct`: numbers and strings in binary layouts.

use crate::frame::{Error, Frame};
use crate::libs::pattern::c_str;
use crate::libs::{Module, check_stack};
use crate::numbers;

/// Maximum size of an integer in bytes.
const MAX_INTEGER: usize = 32;
/// The alignment of `!` without a number.
const NATURAL: usize = 8;

pub const MODULE: Module =
    Module { name: "struct", functions: &[("pack", pack), ("unpack", unpack), ("size", size)], complete: None };

/// Reads a format item by item.
struct Format<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    align: usize,
}

/// One item of a format.
struct Item {
    option: u8,
    /// Bytes that it takes; 0 if its value decides.
    size: usize,
    /// Bytes before it that align it.
    padding: usize,
}

impl<'a> Format<'a> {
    fn new(frame: &mut Frame<'a>) -> Result<Self, Error> {
        let text = frame.string(1)?;
        frame.charge(5 * text.len())?;
        Ok(Format { rest: c_str(text), is_big_endian: false, align: 1 })
    }

    /// Reads the next item, which starts at this offset.
    fn next(&mut self, position: usize) -> Result<Option<Item>, Error> {
        let [option, rest @ ..] = self.rest else { return Ok(None) };
        self.rest = rest;
        let size = match option {
            b'x' | b'b' | b'B' => 1,
            b'h' | b'H' => 2,
            b'f' => 4,
            b'l' | b'L' | b'T' | b'd' => 8,
            b'c' => self.number(1)?,
            b'i' | b'I' => self.number(4)?,
            _ => 0,
        };
        if matches!(option, b'i' | b'I') && size > MAX_INTEGER {
            return Err(format!("integral size {size} is larger than limit of {MAX_INTEGER}").into());
        }
        let padding = match size.min(self.align) {
            unit if unit > 0 && *option != b'c' => (unit - (position & (unit - 1))) & (unit - 1),
            _ => 0,
        };
        Ok(Some(Item { option: *option, size, padding }))
    }

    /// Reads the number after an option.
    fn number(&mut self, default: usize) -> Result<usize, Error> {
        let mut number = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            let value = number.unwrap_or(0) * 10 + usize::from(digit - b'0');
            if value > i32::MAX as usize {
                return Err("integral size overflow".into());
            }
            (number, self.rest) = (Some(value), rest);
        }
        Ok(number.unwrap_or(default))
    }

    /// Applies an option that stands for no value.
    fn control(&mut self, option: u8) -> Result<(), Error> {
        match option {
            b' ' => {}
            b'>' => self.is_big_endian = true,
            b'<' => self.is_big_endian = false,
            b'!' => {
                let align = self.number(NATURAL)?;
                if !align.is_power_of_two() {
                    return Err(format!("alignment {align} is not a power of 2").into());
                }
                self.align = align;
            }
            _ => {
                let message = [b"invalid format option '", &[option][..], b"'"].concat();
                return Err(Error::Argument(1, message));
            }
        }
        Ok(())
    }

    /// Turns bytes in the byte order of the format into little-endian ones, and back.
    fn order<const N: usize>(&self, mut bytes: [u8; N]) -> [u8; N] {
        if self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }
}

fn pack(frame: &mut Frame) -> Result<usize, Error> {
    let mut format = Format::new(frame)?;
    let mut out = frame.buffer();
    let mut argument = 2;
    // The genuine library reports a missing argument as `nil`.
    frame.push_nil()?;
    while let Some(Item { option, size, padding }) = format.next(out.len())? {
        out.extend_from_slice(&[0; MAX_INTEGER][..padding]);
        match option {
            b'x' => out.push(0),
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                let mut bytes = [0; MAX_INTEGER];
                bytes[..8].copy_from_slice(&numbers::to_u64(frame.number(argument)?).to_le_bytes());
                let bytes = &mut bytes[..size];
                if format.is_big_endian {
                    bytes.reverse();
                }
                out.extend_from_slice(bytes);
            }
            b'f' => {
                let value = numbers::canonical(frame.number(argument)?) as f32;
                out.extend_from_slice(&format.order(value.to_le_bytes()));
            }
            b'd' => {
                let value = numbers::canonical(frame.number(argument)?);
                out.extend_from_slice(&format.order(value.to_le_bytes()));
            }
            b'c' | b's' => {
                let text = frame.string(argument)?;
                let length = if size == 0 { text.len() } else { size };
                // The genuine library names the argument after the short one.
                let text = text.get(..length);
                let text = text.ok_or_else(|| Error::Argument(argument + 1, "string too short".into()))?;
                out.append(frame, text)?;
                if option == b's' {
                    out.push(0);
                }
            }
            _ => {
                format.control(option)?;
                continue;
            }
        }
        argument += i32::from(option != b'x');
    }
    out.finish(frame)?;
    Ok(1)
}

fn unpack(frame: &mut Frame) -> Result<usize, Error> {
    let mut format = Format::new(frame)?;
    let data = frame.string(2)?;
    // Negative positions are beyond the end.
    let position = frame.optional_integer(3, 1)? as usize;
    if position == 0 {
        return Err(Error::Argument(3, "offset must be 1 or greater".into()));
    }
    let too_short = || Error::Argument(2, "data string too short".into());
    let mut at = position - 1;
    let mut count = 0;
    while let Some(Item { option, mut size, padding }) = format.next(at)? {
        at = at.wrapping_add(padding);
        let rest = data.get(at..).filter(|rest| rest.len() >= size).ok_or_else(too_short)?;
        check_stack(frame, 2, "too many results")?;
        match option {
            b'x' => {}
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                frame.push_number(integer(&rest[..size], format.is_big_endian, option.is_ascii_lowercase()))?;
                count += 1;
            }
            b'f' | b'd' => {
                let value = match *rest {
                    [a, b, c, d, ..] if option == b'f' => f64::from(f32::from_le_bytes(format.order([a, b, c, d]))),
                    [a, b, c, d, e, f, g, h, ..] => f64::from_le_bytes(format.order([a, b, c, d, e, f, g, h])),
                    _ => return Err(too_short()),
                };
                frame.push_number(numbers::canonical(value))?;
                count += 1;
            }
            b'c' => {
                if size == 0 {
                    let length = if count == 0 { None } else { frame.to_number(-1) };
                    size = numbers::to_u64(length.ok_or("format 'c0' needs a previous size")?) as usize;
                    frame.pop(1);
                    count -= 1;
                }
                frame.push_string(rest.get(..size).ok_or_else(too_short)?)?;
                count += 1;
            }
            b's' => {
                let length = memchr::memchr(0, rest);
                frame.measure(length.unwrap_or(rest.len()) / 16)?;
                let length = length.ok_or("unfinished string in data")?;
                frame.push_string(&rest[..length])?;
                count += 1;
                size = length + 1;
            }
            _ => format.control(option)?,
        }
        at += size;
    }
    frame.push_number((at + 1) as f64)?;
    Ok(count + 1)
}

/// Reads an integer, of which only the lower 64 bits count.
fn integer(bytes: &[u8], is_big_endian: bool, is_signed: bool) -> f64 {
    let add = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    let value = match is_big_endian {
        true => bytes.iter().fold(0, add),
        false => bytes.iter().rev().fold(0, add),
    };
    if !is_signed {
        return value as f64;
    }
    // Beyond 64 bits the genuine library looks at another bit for the sign, as processors count shifts modulo 64.
    let sign = u64::MAX.wrapping_shl((bytes.len() as u32 * 8).wrapping_sub(1));
    (if value & sign == 0 { value } else { value | sign }) as i64 as f64
}

fn size(frame: &mut Frame) -> Result<usize, Error> {
    let mut format = Format::new(frame)?;
    let mut position = 0usize;
    while let Some(Item { option, size, padding }) = format.next(position)? {
        match option {
            b's' => return Err(Error::Argument(1, "option 's' has no fixed size".into())),
            b'c' if size == 0 => return Err(Error::Argument(1, "option 'c0' has no fixed size".into())),
            _ if !option.is_ascii_alphanumeric() => format.control(option)?,
            // An unknown letter takes no space.
            _ => {}
        }
        position += padding + size;
    }
    frame.push_number(position as f64)?;
    Ok(1)
}
