//! Parses paths as RedisJSON 8.8 does, which is not RFC 9535: a link replays its writes.

use std::cell::RefCell;

use crate::error::{Error, Result};
use crate::number::Number;
use crate::parse::{quote, unquote};
use crate::pattern::Pattern;
use crate::rules::Rules;

/// Limits of a path: its length, its regular expressions, and the levels of its filters and parentheses. They bound its
/// memory.
const MAX_BYTES: usize = 64 << 10;
const MAX_PATTERNS: usize = 16;
const MAX_NESTING: usize = 32;

/// A JSONPath such as `$.a[0]`, or a legacy path such as `.a[0]`.
pub struct Path {
    pub(crate) steps: Vec<PathStep>,
    /// A command returns one value or an error for it, and not a list.
    pub is_legacy: bool,
    /// One for each `=~`.
    pub(crate) patterns: Vec<PatternSlot>,
    /// The number of operands that begin at the root.
    pub(crate) absolute_operands: usize,
    is_portable: bool,
}

/// Keeps the pattern of a `=~` compiled while the command runs.
pub(crate) struct PatternSlot {
    /// The canonical text of the pattern, unless it comes from the document.
    pub(crate) literal: Option<Vec<u8>>,
    /// The pattern that was used last, with its text.
    pub(crate) compiled: RefCell<Option<(Vec<u8>, Pattern)>>,
}

pub(crate) enum PathStep {
    /// Each as canonical text.
    Names(Vec<Vec<u8>>),
    Indexes(Vec<i64>),
    Slice {
        start: i64,
        end: i64,
        step: usize,
    },
    Children,
    /// The value, and all arrays and objects in it.
    Descendants,
    Filter(Box<Filter>),
}

pub(crate) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Exists(Operand),
    Compare(Operand, &'static str, Operand),
    /// The subject, the pattern, and its index in [`Path::patterns`].
    Matches(Operand, Operand, usize),
}

pub(crate) enum Operand {
    /// Its canonical text.
    Literal(Vec<u8>),
    Relative(Vec<PathStep>),
    /// With its number among the absolute operands of the path.
    Absolute(Vec<PathStep>, usize),
}

impl Path {
    /// Like [`Path::parse_with`], with [`Rules::Original`].
    ///
    /// # Errors
    /// If it is malformed.
    pub fn parse(path: &[u8]) -> Result<Self> {
        Self::parse_with(path, Rules::Original)
    }

    /// Parses either kind, for documents with the same rules.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn parse_with(path: &[u8], rules: Rules) -> Result<Self> {
        let is_legacy = !matches!(path, b"$" | [b'$', b'.' | b'[', ..]);
        let root = Self { steps: Vec::new(), is_legacy, patterns: Vec::new(), absolute_operands: 0, is_portable: true };
        if matches!(path, b"$" | b".") {
            return Ok(root);
        }
        if path.len() > MAX_BYTES || std::str::from_utf8(path).is_err() {
            return Err("ERR a path must be UTF-8, and have at most 64 KB".into());
        }

        let mut parser = Parser { rest: &path[usize::from(!is_legacy)..], nesting: 0, rules, path: root };
        match parser.steps() {
            _ if parser.path.patterns.len() > MAX_PATTERNS => {
                Err("ERR a path can have at most 16 regular expressions".into())
            }
            Some(steps) if parser.rest.is_empty() && !steps.is_empty() => Ok(Self { steps, ..parser.path }),
            _ => Err(Error(format!(
                "Error occurred at position {}: the path is malformed",
                path.len() - parser.rest.len()
            ))),
        }
    }

    /// Whether it names the whole document.
    pub fn is_root(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether it has the same matches under all [`Rules`].
    pub fn is_portable(&self) -> bool {
        self.is_portable
    }

    /// A portable path to one value that contains all matches.
    pub fn enclosing(&self) -> Vec<u8> {
        // A write can remove the value at `[-0]`, so a path that is not portable leaves out its last step.
        let steps = &self.steps[..self.steps.len() - usize::from(!self.is_portable)];

        let mut text = b"$".to_vec();
        for step in steps {
            let selector = match step {
                PathStep::Names(names) if names.len() == 1 && !names[0].contains(&b'\\') => names[0].clone(),
                PathStep::Indexes(indexes) if indexes.len() == 1 && indexes[0] >= 0 => {
                    indexes[0].to_string().into_bytes()
                }
                _ => break,
            };
            if text.len() + selector.len() + 2 > MAX_BYTES {
                break;
            }
            text.extend([b"[", &selector[..], b"]"].concat());
        }
        text
    }
}

struct Parser<'a> {
    rest: &'a [u8],
    nesting: usize,
    rules: Rules,
    /// The result so far, without its steps.
    path: Path,
}

impl<'a> Parser<'a> {
    fn span(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        self.rest.split_off(..self.rest.iter().take_while(|byte| accepts(**byte)).count()).unwrap_or_default()
    }

    /// The next byte after any blanks.
    fn ahead(&mut self) -> Option<u8> {
        self.span(|byte| byte == b' ');
        self.rest.first().copied()
    }

    fn takes(&mut self, word: &str) -> bool {
        self.ahead();
        self.rest.strip_prefix(word.as_bytes()).map(|rest| self.rest = rest).is_some()
    }

    fn separated<T>(&mut self, separator: &str, item: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.takes(separator) {
            items.push(item(self)?);
        }
        Some(items)
    }

    /// The first name needs no dot.
    fn steps(&mut self) -> Option<Vec<PathStep>> {
        let mut steps = Vec::from_iter(self.name());
        loop {
            let descends = self.takes("..");
            steps.extend(descends.then_some(PathStep::Descendants));
            let has_dot = descends || self.takes(".");
            steps.push(match self.takes("[") {
                true => self.bracketed().filter(|_| self.takes("]"))?,
                false if has_dot => self.name()?,
                false => return Some(steps),
            });
        }
    }

    fn name(&mut self) -> Option<PathStep> {
        if self.takes("*") {
            return Some(PathStep::Children);
        }
        let name = self.span(|byte| byte.is_ascii_alphanumeric() || b"#$%+-/:^_`~".contains(&byte));
        (!name.is_empty()).then(|| PathStep::Names(vec![quote(name)]))
    }

    fn bracketed(&mut self) -> Option<PathStep> {
        if self.takes("*") {
            return Some(PathStep::Children);
        } else if self.takes("?") {
            return self.filter().map(Box::new).map(PathStep::Filter);
        } else if let b'"' | b'\'' = self.ahead()? {
            return self.separated(",", |parser| parser.string().map(|(_, name)| quote(&name))).map(PathStep::Names);
        }

        let (before, start) = (self.rest, self.int().unwrap_or(0));
        if !self.takes(":") {
            self.rest = before;
            return self.separated(",", Self::int).map(PathStep::Indexes);
        }
        let end = self.int().unwrap_or(i64::MAX);
        let step = if self.takes(":") { self.int().unwrap_or(1) } else { 1 };
        Some(PathStep::Slice { start, end, step: usize::try_from(step).ok().filter(|step| *step > 0)? })
    }

    /// Takes nothing if there is none.
    fn number(&mut self) -> Option<Number> {
        self.ahead();
        let (before, text) = (self.rest, self.span(|byte| matches!(byte, b'-' | b'.' | b'0'..=b'9')));
        let number = crate::parse::parse(text, None).ok().and_then(|parsed| Number::of(&parsed.text));
        self.rest = if number.is_some() { self.rest } else { before };
        number
    }

    fn int(&mut self) -> Option<i64> {
        let before = self.rest;
        let number = self.number()?;
        let has_fraction = before[..before.len() - self.rest.len()].contains(&b'.');
        match number {
            Number::Int(int) => Some(int),
            // Redis accepts `-0`, and takes the nearest `i64` for a larger integer.
            Number::Float(float) if !has_fraction && !self.rules.has_original_paths() => {
                self.path.is_portable = false;
                Some(float as i64)
            }
            Number::Float(_) => {
                self.rest = before;
                None
            }
        }
    }

    /// Returns it with its escapes, and without.
    fn string(&mut self) -> Option<(&'a [u8], Vec<u8>)> {
        let (mark, mut plain) = (self.ahead().filter(|mark| b"\"'".contains(mark))?, Vec::new());
        let start = &self.rest[1..];
        self.rest = start;
        loop {
            plain.extend_from_slice(self.span(|byte| byte != mark && byte != b'\\'));
            if *self.rest.split_off_first()? == mark {
                return Some((&start[..start.len() - self.rest.len() - 1], plain));
            }
            plain.push(*self.rest.split_off_first().filter(|byte| b"\"'\\".contains(byte))?);
        }
    }

    fn filter(&mut self) -> Option<Filter> {
        self.nesting = Some(self.nesting + 1).filter(|nesting| *nesting <= MAX_NESTING)?;
        let any = self.separated("||", |parser| parser.separated("&&", Self::condition).map(Filter::All))?;
        self.nesting -= 1;
        Some(Filter::Any(any))
    }

    fn condition(&mut self) -> Option<Filter> {
        if self.takes("(") {
            return self.filter().filter(|_| self.takes(")"));
        }

        let left = self.operand()?;
        Some(match ["=~", "==", "!=", "<=", ">=", "<", ">"].into_iter().find(|operator| self.takes(operator)) {
            Some("=~") => self.pattern(left)?,
            Some(operator) => Filter::Compare(left, operator, self.operand()?),
            None => Filter::Exists(left),
        })
    }

    fn pattern(&mut self, subject: Operand) -> Option<Filter> {
        // The slot counts towards the limit even if the operand is malformed.
        let slot = self.path.patterns.len();
        self.path.patterns.push(PatternSlot { literal: None, compiled: RefCell::new(None) });
        self.path.is_portable = false;

        let pattern = self.operand()?;
        if let Operand::Literal(text) = &pattern
            && text.starts_with(b"\"")
        {
            let needs_escapes = unquote(text).iter().any(|byte| b"\"'\\".contains(byte));
            if needs_escapes && self.rules == Rules::ReplayOlderRedis {
                return Some(Filter::Any(Vec::new()));
            }
            self.path.patterns[slot].literal = Some(text.clone());
        }
        Some(Filter::Matches(subject, pattern, slot))
    }

    fn operand(&mut self) -> Option<Operand> {
        if self.takes("@") {
            return self.steps().map(Operand::Relative);
        } else if self.takes("$") {
            let number = self.path.absolute_operands;
            self.path.absolute_operands += 1;
            return Some(Operand::Absolute(self.steps()?, number));
        }

        let mut text = Vec::new();
        match ["true", "false", "null"].into_iter().find(|word| self.takes(word)) {
            Some(word) => text.extend(word.bytes()),
            None if b"\"'".contains(&self.ahead()?) => {
                let (escaped, plain) = self.string()?;
                self.path.is_portable &= escaped == plain;
                text = quote(if self.rules.has_original_paths() { escaped } else { &plain });
            }
            None => self.number()?.put(&mut text),
        }
        Some(Operand::Literal(text))
    }
}
