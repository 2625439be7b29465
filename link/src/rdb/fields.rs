//! Reads the numbers and strings of which all records consist.
//!
//! Invariant: every byte passes through [`Reader::bytes`], which adds it to the checksum and to the piece.

use quorate_keyspace::rdb::{crc64_after, decompress};

use super::{Parsed, Reader, invalid};
use crate::input::{Sink, Source};
use crate::stream::{BATCH_BYTES, LARGEST};

/// LZF expands three bytes to 264 at most.
const MOST_EXPANSION: u64 = 88;
/// The first byte of a number that follows in four bytes, and of one that follows in eight. Both are big-endian.
pub(super) const NUMBER_32: u8 = 0x80;
pub(super) const NUMBER_64: u8 = 0x81;
/// The first byte of a string that is stored as an integer of one byte, and of four. The code between them means two.
const INTEGER_8: u8 = 0xc0;
const INTEGER_32: u8 = 0xc2;
/// The first byte of a string that is compressed with LZF.
const COMPRESSED: u8 = 0xc3;
/// From this length on, the length of a score stands for NaN or an infinity, and no text follows.
const SPECIAL_SCORE: u8 = 253;

/// The encoding of a field that the reader passes on without decoding it.
#[derive(Clone, Copy)]
pub(super) enum Field {
    /// A string in any encoding.
    Text,
    /// A number of variable size.
    Number,
    /// A score in decimal, after one byte with its length.
    DecimalScore,
    /// This many bytes.
    Fixed(u8),
}

pub(super) const FLOAT: Field = Field::Fixed(4);
pub(super) const DOUBLE: Field = Field::Fixed(8);
pub(super) const TIME: Field = Field::Fixed(8);
pub(super) const STREAM_ID: Field = Field::Fixed(16);

/// The start of a string, which says how the rest is stored.
#[derive(Clone, Copy)]
pub(super) enum StringHead {
    Integer { stored_bytes: usize },
    Plain { length: usize },
    Compressed { stored_bytes: usize, length: usize },
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads bytes, and adds them to the checksum and to the piece.
    pub(super) async fn bytes(&mut self, count: usize) -> Parsed<&[u8]> {
        let start = self.piece.len();
        if start + count > LARGEST {
            return invalid("a string or an element exceeds 1 GB");
        }

        // In parts, so that a long string is not in the input's buffer and in the piece at once.
        while let left @ 1.. = start + count - self.piece.len() {
            let part_bytes = left.min(BATCH_BYTES);
            let part = self.input.peek(part_bytes).await?;
            self.crc = crc64_after(self.crc, part);
            self.piece.extend_from_slice(part);
            self.input.advance(part_bytes);
        }
        Ok(&self.piece[start..])
    }

    pub(super) async fn byte(&mut self) -> Parsed<u8> {
        Ok(self.bytes(1).await?[0])
    }

    /// Reads an unsigned integer of `size` bytes.
    pub(super) async fn little_endian(&mut self, size: usize) -> Parsed<u64> {
        Ok(self.bytes(size).await?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads a number of variable size, which Redis calls a length.
    pub(super) async fn number(&mut self) -> Parsed<u64> {
        let first = self.byte().await?;
        self.number_after(first).await
    }

    /// Reads the rest of a number. The two highest bits of its first byte give its size.
    async fn number_after(&mut self, first: u8) -> Parsed<u64> {
        let (high_bits, more_bytes) = match first {
            0..0x40 => return Ok(first.into()),
            0x40..0x80 => (first & 0x3f, 1),
            NUMBER_32 => (0, 4),
            NUMBER_64 => (0, 8),
            _ => return invalid("the file is damaged: a length is invalid"),
        };
        Ok(self.bytes(more_bytes).await?.iter().fold(high_bits.into(), |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads the start of a string, and checks its lengths.
    pub(super) async fn string_head(&mut self) -> Parsed<StringHead> {
        const TOO_LONG: &str = "a string exceeds 1 GB, or the file is damaged";
        match self.byte().await? {
            first @ INTEGER_8..=INTEGER_32 => Ok(StringHead::Integer { stored_bytes: 1 << (first - INTEGER_8) }),
            COMPRESSED => {
                let stored_bytes = self.number().await?;
                let length = self.number().await?;
                if length.max(stored_bytes) > LARGEST as u64 {
                    return invalid(TOO_LONG);
                }
                if length > stored_bytes * MOST_EXPANSION {
                    return invalid("the file is damaged: a compressed string is too long");
                }
                Ok(StringHead::Compressed { stored_bytes: stored_bytes as usize, length: length as usize })
            }
            first => {
                let length = self.number_after(first).await?;
                if length > LARGEST as u64 {
                    return invalid(TOO_LONG);
                }
                Ok(StringHead::Plain { length: length as usize })
            }
        }
    }

    /// Reads the rest of a string without decoding it.
    pub(super) async fn string_body(&mut self, head: StringHead) -> Parsed<&[u8]> {
        let stored_bytes = match head {
            StringHead::Integer { stored_bytes } => stored_bytes,
            StringHead::Plain { length } => length,
            StringHead::Compressed { stored_bytes, length } => {
                self.expanded_bytes += length;
                stored_bytes
            }
        };
        self.bytes(stored_bytes).await
    }

    /// Reads a string, and decodes it.
    pub(super) async fn string(&mut self) -> Parsed<Vec<u8>> {
        let head = self.string_head().await?;
        let body = self.string_body(head).await?;
        match head {
            StringHead::Integer { stored_bytes } => {
                let bits = body.iter().rfold(0, |number: i64, byte| number << 8 | i64::from(*byte));
                // The two shifts extend the sign.
                let unused_bits = 64 - 8 * stored_bytes;
                Ok((bits << unused_bits >> unused_bits).to_string().into_bytes())
            }
            StringHead::Plain { .. } => Ok(body.to_vec()),
            StringHead::Compressed { length, .. } => {
                decompress(body, length).map_or_else(|| invalid("a compressed string is damaged"), Ok)
            }
        }
    }

    /// Reads these fields into the piece.
    pub(super) async fn fields(&mut self, fields: &[Field]) -> Parsed {
        for field in fields {
            match *field {
                Field::Text => {
                    let head = self.string_head().await?;
                    self.string_body(head).await?;
                }
                Field::Number => {
                    self.number().await?;
                }
                Field::DecimalScore => {
                    let length = self.byte().await?;
                    if length < SPECIAL_SCORE {
                        self.bytes(length.into()).await?;
                    }
                }
                Field::Fixed(size) => {
                    self.bytes(size.into()).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads a count, and then these fields that often.
    pub(super) async fn repeated(&mut self, fields: &[Field]) -> Parsed {
        for _ in 0..self.number().await? {
            self.fields(fields).await?;
        }
        Ok(())
    }
}
