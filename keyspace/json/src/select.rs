//! Evaluates paths.

use std::cell::OnceCell;
use std::cmp::Ordering;

use regex_lite::{Regex, RegexBuilder};

use crate::document::{Document, Kind, Node, TOO_MUCH_WORK, VALUE_WORK};
use crate::error::Result;
use crate::number::Number;
use crate::parse::unquote;
use crate::path::{Filter, Operand, Path, Step};

/// No step of a path yields more values.
const MAX_MATCHES: usize = 1 << 20;
/// The sizes of compiled patterns. They are the same on all platforms of 64 bits.
const PATTERN_BYTES: [usize; 4] = [1 << 10, 4 << 10, 16 << 10, 64 << 10];
/// Limits of a pattern: its text, and the memory of a search, which is about its compiled size for each group.
const MAX_PATTERN_TEXT: usize = 16 << 10;
const MAX_SEARCH_BYTES: usize = 512 << 10;
const TOO_COMPLEX: &str = "ERR the regular expression is too long, or has too many groups; nothing was changed";
/// The work to parse a byte of a pattern, and the part of its size that a byte of the subject costs.
const COMPILE_WORK: usize = 200;
const BYTES_PER_WORK: usize = 32;

/// One side of a comparison.
#[derive(Clone, Copy)]
enum Term<'a> {
    Scalar(&'a [u8]),
    Parent(Node),
}

impl Document<'_> {
    /// The matches of a path, in Redis' order. They may repeat, or contain each other.
    pub fn select(&self, path: &Path) -> Result<Vec<Node>> {
        self.follow(&path.steps, Node::ROOT)
    }

    pub(crate) fn follow(&self, steps: &[Step], from: Node) -> Result<Vec<Node>> {
        let mut nodes = vec![from];
        for step in steps {
            self.spend(1)?;
            for node in std::mem::take(&mut nodes) {
                self.step(step, node, &mut nodes)?;
            }
        }
        Ok(nodes)
    }

    fn add(&self, node: Option<Node>, found: &mut Vec<Node>) -> Result<()> {
        found.extend(node);
        if found.len() > MAX_MATCHES { Err(TOO_MUCH_WORK.into()) } else { self.spend(VALUE_WORK) }
    }

    fn step(&self, step: &Step, node: Node, found: &mut Vec<Node>) -> Result<()> {
        // An index before the start means the first element.
        let position = |index: i64| -> Result<usize> {
            Ok(if index < 0 { self.measure(node)?.0.saturating_add_signed(index as isize) } else { index as usize })
        };

        match step {
            _ if !self.has_children(node) => Ok(()),
            Step::Names(names) => names.iter().try_for_each(|name| self.add(self.member(node, name)?, found)),
            Step::Children => self.children(node, 0).try_for_each(|child| self.add(Some(child?), found)),
            Step::Descendants => {
                self.add(Some(node), found)?;
                self.children(node, 0).try_for_each(|child| self.step(step, child?, found))
            }
            Step::Filter(filter) => self.children(node, 0).try_for_each(|child| {
                let child = child?;
                self.add(self.holds(filter, child)?.then_some(child), found)
            }),
            _ if self.kind(node) != Kind::Array => Ok(()),
            Step::Indexes(indexes) => {
                indexes.iter().try_for_each(|at| self.add(self.child(node, position(*at)?)?, found))
            }
            Step::Slice { start, end, step } => {
                let (start, end) = (position(*start)?, position(*end)?);
                let mut elements = (0..end.saturating_sub(start)).zip(self.children(node, start));
                elements.try_for_each(|(nth, child)| self.add(Some(child?).filter(|_| nth % step == 0), found))
            }
        }
    }

    fn holds(&self, filter: &Filter, node: Node) -> Result<bool> {
        match filter {
            Filter::Any(all) => any(all, |one| self.holds(one, node)),
            Filter::All(all) => Ok(!any(all, |one| Ok(!self.holds(one, node)?))?),
            Filter::Exists(operand) => Ok(!self.terms(operand, node)?.is_empty()),
            Filter::Compare(left, operator, right) => {
                let (left, right) = (self.terms(left, node)?, self.terms(right, node)?);
                let holds = any(&left, |left| any(&right, |right| self.compare(*left, operator, *right)))?;
                Ok(holds != (*operator == "!="))
            }
            Filter::Matches(subject, pattern, compiled) => {
                let compiled = matches!(pattern, Operand::Literal(_)).then_some(compiled);
                let (subjects, patterns) = (self.terms(subject, node)?, self.terms(pattern, node)?);
                any(&patterns, |pattern| {
                    any(&subjects, |subject| self.matches(*subject, *pattern, compiled.unwrap_or(&OnceCell::new())))
                })
            }
        }
    }

    fn terms<'t>(&'t self, operand: &'t Operand, node: Node) -> Result<Vec<Term<'t>>> {
        self.spend(VALUE_WORK)?;
        let nodes = match operand {
            Operand::Literal(text) => return Ok(vec![Term::Scalar(text)]),
            Operand::Relative(steps) => self.follow(steps, node)?,
            Operand::Absolute(steps) => self.follow(steps, Node::ROOT)?,
        };

        let term = |node| match self.kind(node) {
            Kind::Array | Kind::Object => Ok(Term::Parent(node)),
            _ => self.scalar(node).map(Term::Scalar),
        };
        nodes.into_iter().map(term).collect()
    }

    /// Treats `!=` like `==`.
    fn compare(&self, left: Term<'_>, operator: &str, right: Term<'_>) -> Result<bool> {
        self.spend(VALUE_WORK)?;
        let (left, right) = match (left, right) {
            (Term::Scalar(left), Term::Scalar(right)) => (left, right),
            (Term::Parent(left), Term::Parent(right)) if matches!(operator, "==" | "!=") => {
                return self.equals(left, self, right);
            }
            _ => return Ok(false),
        };

        self.spend(left.len() + right.len())?;
        let order = match (left, right) {
            ([b'"', ..], [b'"', ..]) => Some(unquote(left).cmp(&unquote(right))),
            (b"true" | b"false", b"true" | b"false") | (b"null", b"null") => Some(left.cmp(right)),
            _ => match Number::of(left).zip(Number::of(right)) {
                Some((Number::Int(left), Number::Int(right))) => Some(left.cmp(&right)),
                numbers => numbers.and_then(|(left, right)| left.to_float().partial_cmp(&right.to_float())),
            },
        };
        Ok(order.is_some_and(|order| match order {
            Ordering::Less => operator.starts_with('<'),
            Ordering::Equal => operator.ends_with('='),
            Ordering::Greater => operator.starts_with('>'),
        }))
    }

    /// A malformed pattern matches nothing.
    fn matches(
        &self,
        subject: Term<'_>,
        pattern: Term<'_>,
        compiled: &OnceCell<Option<(Regex, usize)>>,
    ) -> Result<bool> {
        self.spend(VALUE_WORK)?;
        let (Term::Scalar(subject @ [b'"', ..]), Term::Scalar(pattern @ [b'"', ..])) = (subject, pattern) else {
            return Ok(false);
        };
        if pattern.len() > MAX_PATTERN_TEXT {
            return Err(TOO_COMPLEX.into());
        }
        let is_new = compiled.get().is_none();
        self.spend(usize::from(is_new) * COMPILE_WORK * pattern.len())?;
        let compiled = compiled.get_or_init(|| compile(&String::from_utf8_lossy(&unquote(pattern))));

        let bytes = compiled.as_ref().map_or(PATTERN_BYTES[PATTERN_BYTES.len() - 1], |(_, bytes)| *bytes);
        self.spend(usize::from(is_new) * bytes)?;
        let Some((regex, _)) = compiled else { return Ok(false) };
        if bytes * regex.captures_len() > MAX_SEARCH_BYTES {
            return Err(TOO_COMPLEX.into());
        }
        self.spend(subject.len() * bytes / BYTES_PER_WORK)?;
        Ok(regex.is_match(&String::from_utf8_lossy(&unquote(subject))))
    }
}

/// Compiles a pattern within the lowest limit that it fits, which bounds its work. `None` if it is malformed or too large.
fn compile(pattern: &str) -> Option<(Regex, usize)> {
    PATTERN_BYTES
        .into_iter()
        .find_map(|bytes| Some((RegexBuilder::new(pattern).size_limit(bytes).build().ok()?, bytes)))
}

fn any<T>(all: &[T], test: impl Fn(&T) -> Result<bool>) -> Result<bool> {
    all.iter().map(test).find(|result| *result != Ok(false)).unwrap_or(Ok(false))
}
