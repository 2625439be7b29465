//! Finds and reads the values of a text, and counts that work in about nanoseconds.
//!
//! Stored text is trusted to be canonical. Other text gives wrong results, but no endless work.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::error::{MAX_DEPTH, Result};
use crate::number::Number;
use crate::rules::{Limit, Prices, Rules};
use crate::text::{Text, string_bytes, structure};

/// A text that a command builds has at most this size, plus this many times that of its document.
const BASE_COPY_BYTES: usize = 8 << 20;
const COPIES: usize = 4;

pub(crate) const TOO_DEEP: &str = "ERR recursion limit exceeded";

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are JSON's own names")]
pub enum Kind {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

/// A value in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Node {
    pub(crate) at: usize,
    /// The length of its name with the colon; 0 outside of an object.
    pub(crate) name_bytes: u32,
    /// The number of arrays and objects around it.
    pub(crate) depth: u8,
}

impl Node {
    /// The whole document.
    pub const ROOT: Self = Self { at: 0, name_bytes: 0, depth: 0 };

    /// Whether its parent is an array.
    pub fn is_element(self) -> bool {
        self.depth > 0 && self.name_bytes == 0
    }

    /// Where it begins, with its name.
    pub(crate) fn start(self) -> usize {
        self.at - self.name_bytes as usize
    }
}

/// The whitespace of a reply.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Layout<'a> {
    /// For each level.
    pub indent: &'a [u8],
    /// Before each element, and after the last one.
    pub newline: &'a [u8],
    /// After each colon.
    pub space: &'a [u8],
}

/// One command's access to a text. Each method with a result fails once the command has spent too much work.
pub struct Document<'a> {
    text: &'a dyn Text,
    /// The page that was read last, with its offset.
    page: Cell<(usize, &'a [u8])>,
    work: Cell<usize>,
    limit: usize,
    /// The total size of the texts that the command has built.
    built_bytes: Cell<usize>,
    rules: Rules,
    pub(crate) prices: &'static Prices,
}

impl<'a> Document<'a> {
    /// Like [`Document::with_rules`], with [`Rules::Original`].
    pub fn new(text: &'a dyn Text, limit: usize) -> Self {
        Self::with_rules(text, limit, Rules::Original)
    }

    /// `limit` is the work that may be spent.
    pub fn with_rules(text: &'a dyn Text, limit: usize, rules: Rules) -> Self {
        Self {
            text,
            page: Cell::new((0, &[])),
            work: Cell::new(0),
            limit,
            built_bytes: Cell::new(0),
            rules,
            prices: rules.prices(),
        }
    }

    /// The [`Rules::work_limit`] of [`Rules::Original`].
    pub fn limit_for(bytes: usize) -> usize {
        Rules::Original.work_limit(bytes)
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules
    }

    pub(crate) fn bytes(&self) -> usize {
        self.text.bytes()
    }

    /// The work so far.
    pub fn work(&self) -> usize {
        self.work.get()
    }

    /// Counts work.
    pub fn spend(&self, work: usize) -> Result<()> {
        self.work.set(self.work.get().saturating_add(work));
        if self.work.get() > self.limit { Err(self.rules.exceeded(Limit::Work)) } else { Ok(()) }
    }

    /// Counts bytes that are about to be appended.
    fn spend_copy(&self, bytes: usize, out: &[u8]) -> Result<()> {
        let most = BASE_COPY_BYTES + COPIES * self.text.bytes();
        if out.len() + bytes > most {
            return Err(self.rules.exceeded(Limit::ResultBytes(most)));
        }

        self.count_built(bytes, 0)?;
        self.spend(self.prices.copy * bytes)
    }

    /// Counts bytes that the command builds from the document, and from an argument of `argument_bytes`.
    pub(crate) fn count_built(&self, bytes: usize, argument_bytes: usize) -> Result<()> {
        let most = self.rules.build_limit(self.text.bytes() + argument_bytes);
        self.built_bytes.set(self.built_bytes.get() + bytes);
        if self.built_bytes.get() > most { Err(self.rules.exceeded(Limit::ResultBytes(most))) } else { Ok(()) }
    }

    /// The text from an offset to the end of its page.
    pub(crate) fn rest(&self, at: usize) -> &'a [u8] {
        if at.wrapping_sub(self.page.get().0) >= self.page.get().1.len() {
            self.page.set(self.text.page(at));
        }
        let (start, page) = self.page.get();
        page.get(at - start..).unwrap_or_default()
    }

    /// The text in a range.
    pub fn pieces(&self, mut range: Range<usize>) -> impl Iterator<Item = &'a [u8]> {
        std::iter::from_fn(move || {
            self.text.expect(Some(range.clone()).filter(|range| !range.is_empty())?);
            let rest = self.rest(range.start);
            let piece = &rest[..rest.len().min(range.len())];
            range.start += piece.len();
            Some(piece).filter(|piece| !piece.is_empty())
        })
    }

    /// From the start of an element, finds the nth comma between it and its siblings, or else the end of their parent.
    /// Returns that offset, and the number of commas up to it.
    pub(crate) fn seek(&self, mut at: usize, wanted: usize) -> Result<(usize, usize)> {
        let (mut depth, mut commas) = (0_i64, 0);
        loop {
            let rest = self.rest(at);
            let mut marks = 0;
            let found = structure(rest).find(|(_, change)| {
                marks += 1;
                depth += i64::from(*change);
                commas += usize::from(*change == 0 && depth == 0);
                depth < 0 || commas == wanted
            });
            let read = found.map_or(rest.len(), |(offset, _)| offset);
            self.spend(self.prices.scan + marks * self.prices.mark + read)?;
            at += read;
            if found.is_some() || at >= self.text.bytes() {
                return Ok((at, commas));
            }

            let mut pages = 0;
            at = self.text.pass(at, &mut |shape| {
                let lowest = depth + i64::from(shape.lowest);
                let after = commas + if lowest == 0 { shape.commas as usize } else { 0 };
                let passes = lowest >= 0 && after < wanted;
                if passes {
                    (depth, commas, pages) = (depth + i64::from(shape.end), after, pages + 1);
                }
                passes
            });
            self.spend(pages * self.prices.page)?;
        }
    }

    /// The type of a value.
    pub fn kind(&self, node: Node) -> Kind {
        match self.rest(node.at).first() {
            Some(b'{') => Kind::Object,
            Some(b'[') => Kind::Array,
            Some(b'"') => Kind::String,
            Some(b't' | b'f') => Kind::Boolean,
            Some(b'-' | b'0'..=b'9') => Kind::Number,
            _ => Kind::Null,
        }
    }

    /// Where the text of a value is.
    pub fn range(&self, node: Node) -> Result<Range<usize>> {
        Ok(node.at..if node == Node::ROOT { self.text.bytes() } else { self.seek(node.at, 1)?.0 })
    }

    /// The text of a value that is no array or object.
    pub fn scalar(&self, node: Node) -> Result<&'a [u8]> {
        let end = self.seek(node.at, 1)?.0;
        Ok(self.pieces(node.at..end).next().unwrap_or_default())
    }

    /// The value, if it is a number.
    pub fn number(&self, node: Node) -> Result<Option<Number>> {
        Ok(if self.kind(node) == Kind::Number { Number::of(self.scalar(node)?) } else { None })
    }

    /// The text of a member's name.
    pub fn name(&self, node: Node) -> &'a [u8] {
        self.rest(node.start()).get(..node.name_bytes.saturating_sub(1) as usize).unwrap_or_default()
    }

    /// Appends the text of a value.
    pub fn put(&self, node: Node, out: &mut Vec<u8>) -> Result<()> {
        let range = self.range(node)?;
        self.spend_copy(range.len(), out)?;
        out.reserve(range.len() + 2);
        self.pieces(range).for_each(|piece| out.extend_from_slice(piece));
        Ok(())
    }

    /// Whether it is an array or an object, and not empty.
    pub fn has_children(&self, node: Node) -> bool {
        matches!(self.rest(node.at), [b'[' | b'{', next, ..] if !matches!(next, b']' | b'}'))
    }

    /// The number of children of an array or an object, and the offset of its closing bracket.
    pub fn measure(&self, node: Node) -> Result<(usize, usize)> {
        let (end, commas) = self.seek(node.at + 1, usize::MAX)?;
        Ok((commas + usize::from(end > node.at + 1), end))
    }

    /// The element or member at an index.
    pub fn child(&self, parent: Node, index: usize) -> Result<Option<Node>> {
        if !self.has_children(parent) {
            return Ok(None);
        }
        if usize::from(parent.depth) >= MAX_DEPTH {
            return Err(TOO_DEEP.into());
        }

        let first = self.node_at(parent.at + 1, parent.depth + 1, self.kind(parent))?;
        if index == 0 { Ok(Some(first)) } else { self.sibling(first, index) }
    }

    pub(crate) fn sibling(&self, node: Node, distance: usize) -> Result<Option<Node>> {
        let (comma, passed) = self.seek(node.at, distance)?;
        let parent = if node.name_bytes > 0 { Kind::Object } else { Kind::Array };
        (passed == distance).then(|| self.node_at(comma + 1, node.depth, parent)).transpose()
    }

    fn node_at(&self, start: usize, depth: u8, parent: Kind) -> Result<Node> {
        let name_bytes = if parent == Kind::Object { string_bytes(self.rest(start)) + 1 } else { 0 };
        self.spend(name_bytes).map(|()| Node { at: start + name_bytes, name_bytes: name_bytes as u32, depth })
    }

    /// The elements or members from an index on. It passes a child only when the next one is wanted.
    pub fn children(&self, parent: Node, first: usize) -> impl Iterator<Item = Result<Node>> {
        let mut last = None;
        std::iter::from_fn(move || {
            let next = last.map_or_else(|| self.child(parent, first), |last| self.sibling(last, 1));
            Some(next.transpose()?.inspect(|node| last = Some(*node)))
        })
    }

    /// The member whose name has this text.
    pub(crate) fn member(&self, parent: Node, name: &[u8]) -> Result<Option<Node>> {
        let mut members = self.children(parent, 0).take(if self.kind(parent) == Kind::Object { usize::MAX } else { 0 });
        members.find(|member| member.as_ref().map_or(true, |member| self.name(*member) == name)).transpose()
    }

    pub(crate) fn members(&self, object: Node) -> Result<BTreeMap<&'a [u8], Node>> {
        let named = |member: Node| self.spend(self.prices.member).map(|()| (self.name(member), member));
        self.children(object, 0).map(|member| named(member?)).collect()
    }

    /// Whether two values are equal, whatever the order of their members. An integer equals no float.
    pub fn equals(&self, node: Node, other: &Document<'_>, theirs: Node) -> Result<bool> {
        let kind = self.kind(node);
        if kind != other.kind(theirs) || self.range(node)?.len() != other.range(theirs)?.len() {
            return Ok(false);
        }
        if !self.has_children(node) {
            return Ok(self.scalar(node)? == other.scalar(theirs)?);
        }

        let ordered = |document: &Document<'_>, node| match kind {
            Kind::Object => Ok(Vec::from_iter(document.members(node)?.into_values())),
            _ => document.children(node, 0).collect(),
        };
        // With the same length, neither has further children.
        for (ours, theirs) in ordered(self, node)?.into_iter().zip(ordered(other, theirs)?) {
            if self.name(ours) != other.name(theirs) || !self.equals(ours, other, theirs)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds whitespace to canonical text.
    pub fn lay_out(&self, text: &[u8], layout: Layout<'_>) -> Result<Vec<u8>> {
        let (mut out, mut rest, mut depth) = (Vec::new(), text, 0_usize);
        while let Some(first) = rest.first() {
            let is_empty = matches!(rest, [b'[', b']', ..] | [b'{', b'}', ..]);
            let token;
            (token, rest) = rest.split_at(if *first == b'"' { string_bytes(rest) } else { 1 + usize::from(is_empty) });
            out.extend_from_slice(token);

            let (opens, closes) = (matches!(token, b"[" | b"{"), matches!(rest, [b']' | b'}', ..]));
            depth = (depth + usize::from(opens)).saturating_sub(usize::from(closes));
            let (gap, indents) = match token {
                b":" => (layout.space, 0),
                _ if opens || closes || token == b"," => (layout.newline, depth),
                _ => continue,
            };
            self.spend_copy(gap.len() + indents * layout.indent.len(), &out)?;
            out.extend_from_slice(gap);
            out.extend(layout.indent.repeat(indents));
        }
        Ok(out)
    }
}
