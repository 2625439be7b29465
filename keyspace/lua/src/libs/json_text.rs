//! The tokens of JSON, as `cjson` accepts and names them.

use crate::numbers;

/// A token, or why there is none.
#[derive(Debug, Clone, PartialEq)]
pub enum Token {
    ObjectStart,
    ObjectEnd,
    ArrayStart,
    ArrayEnd,
    /// Its text is [`Tokens::string`].
    String,
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Invalid(&'static str),
}

impl Token {
    /// The name in error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Token::ObjectStart => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayStart => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        }
    }
}

/// Splits a text into tokens.
pub struct Tokens<'a> {
    /// Without zero bytes, which end the text.
    text: &'a [u8],
    /// Where the next token starts, or the blanks before it.
    pub at: usize,
    /// Where the last token starts, or where it became invalid.
    pub start: usize,
    /// The last string, without quotes and escapes.
    pub string: Vec<u8>,
    /// Whether numbers may have forms that JSON does not know, such as `inf` and `0x10`.
    pub accepts_all_numbers: bool,
}

impl<'a> Tokens<'a> {
    pub fn new(text: &'a [u8], accepts_all_numbers: bool) -> Self {
        let text = super::pattern::c_str(text);
        Tokens { text, at: 0, start: 0, string: Vec::new(), accepts_all_numbers }
    }

    /// Reads the next token. Stays where it is at the end and at an invalid one.
    pub fn next(&mut self) -> Token {
        let blanks = self.text[self.at..].iter().take_while(|byte| b" \t\n\r".contains(byte)).count();
        self.at += blanks;
        self.start = self.at;
        let rest = &self.text[self.at..];
        let Some(&first) = rest.first() else { return Token::End };
        let (token, length) = match first {
            b'{' => (Token::ObjectStart, 1),
            b'}' => (Token::ObjectEnd, 1),
            b'[' => (Token::ArrayStart, 1),
            b']' => (Token::ArrayEnd, 1),
            b':' => (Token::Colon, 1),
            b',' => (Token::Comma, 1),
            b'"' => return self.read_string(),
            b'-' | b'0'..=b'9' if !self.accepts_all_numbers && is_special_number(rest) => {
                (Token::Invalid("invalid number"), 0)
            }
            b'-' | b'0'..=b'9' => read_number(rest),
            _ if rest.starts_with(b"true") => (Token::Boolean(true), 4),
            _ if rest.starts_with(b"false") => (Token::Boolean(false), 5),
            _ if rest.starts_with(b"null") => (Token::Null, 4),
            _ if self.accepts_all_numbers && is_special_number(rest) => read_number(rest),
            _ => (Token::Invalid("invalid token"), 0),
        };
        self.at += length;
        token
    }

    fn read_string(&mut self) -> Token {
        self.string.clear();
        self.at += 1;
        loop {
            let rest = &self.text[self.at..];
            let Some(plain) = memchr::memchr2(b'"', b'\\', rest) else {
                self.at = self.text.len();
                return self.invalid("unexpected end of string");
            };
            self.string.extend_from_slice(&rest[..plain]);
            self.at += plain;
            let escape = match rest[plain..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Token::String;
                }
                [_, escape, ..] => escape,
                _ => 0,
            };
            let byte = match escape {
                b'"' | b'\\' | b'/' => escape,
                b'b' => 8,
                b't' => b'\t',
                b'n' => b'\n',
                b'f' => 12,
                b'r' => b'\r',
                b'u' => {
                    let Some((character, length)) = unicode(&rest[plain..]) else {
                        return self.invalid("invalid unicode escape code");
                    };
                    self.string.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += length;
                    continue;
                }
                _ => return self.invalid("invalid escape code"),
            };
            self.string.push(byte);
            self.at += 2;
        }
    }

    fn invalid(&mut self, reason: &'static str) -> Token {
        self.start = self.at;
        Token::Invalid(reason)
    }
}

fn read_number(text: &[u8]) -> (Token, usize) {
    match numbers::parse(text) {
        (_, 0) => (Token::Invalid("invalid number"), 0),
        (value, length) => (Token::Number(value), length),
    }
}

/// Whether a number has a form that only C accepts: a plus, leading zeros, hexadecimal digits, `inf` or `nan`.
fn is_special_number(text: &[u8]) -> bool {
    let bare = text.strip_prefix(b"-").unwrap_or(text);
    let starts_with = |word: &[u8]| bare.get(..3).is_some_and(|start| start.eq_ignore_ascii_case(word));
    match *bare {
        [b'+', ..] => bare.len() == text.len(),
        [b'0', second, ..] => matches!(second, b'x' | b'X' | b'0'..=b'9'),
        _ => starts_with(b"inf") || starts_with(b"nan"),
    }
}

/// Reads `\u0041`, or two such escapes that are a surrogate pair. Returns their length, too.
fn unicode(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |value, &digit| Some(value << 4 | char::from(digit).to_digit(16)?))
    };
    let first = unit(0)?;
    if !(0xd800..0xe000).contains(&first) {
        return Some((char::from_u32(first)?, 6));
    }
    let second = unit(6).filter(|second| first < 0xdc00 && (0xdc00..0xe000).contains(second))?;
    Some((char::from_u32(0x10000 + ((first & 0x3ff) << 10 | second & 0x3ff))?, 12))
}

/// Appends a string in quotes. `cjson` escapes slashes, too.
pub fn quote(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    for &byte in text {
        let escape = match byte {
            b'"' | b'\\' | b'/' => byte,
            8 => b'b',
            b'\t' => b't',
            b'\n' => b'n',
            12 => b'f',
            b'\r' => b'r',
            0..32 | 127 => {
                let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
                out.extend_from_slice(&[b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 15)]);
                continue;
            }
            _ => {
                out.push(byte);
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', escape]);
    }
    out.push(b'"');
}
