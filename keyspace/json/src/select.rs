//! Evaluates paths.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::cmp::Ordering;

use crate::document::{Document, Kind, Node};
use crate::error::Result;
use crate::number::Number;
use crate::parse::unquote;
use crate::path::{Filter, Operand, Path, PathStep, PatternSlot};
use crate::pattern::Pattern;
use crate::rules::{Limit, Rules};

/// The work to get an operand of a filter, or to compare two.
const TERM_WORK: usize = 30;

/// One side of a comparison.
#[derive(Clone, Copy)]
enum Term<'a> {
    Scalar(&'a [u8]),
    Parent(Node),
}

impl Document<'_> {
    /// The matches of a path, in Redis' order. They may repeat, or contain each other.
    pub fn select(&self, path: &Path) -> Result<Vec<Node>> {
        self.select_steps(path, &path.steps)
    }

    /// The matches of the first steps of a path.
    pub(crate) fn select_steps(&self, path: &Path, steps: &[PathStep]) -> Result<Vec<Node>> {
        let selection = Selection {
            document: self,
            path,
            max_matches: self.rules().match_limit(self.bytes()),
            absolute: vec![OnceCell::new(); path.absolute_operands],
            absolute_terms: Cell::new(0),
        };

        if !self.rules().has_original_paths() {
            self.spend(path.absolute_operands * self.prices.candidate)?;
            selection.compile_literals()?;
        }
        selection.follow(steps, Node::ROOT)
    }
}

/// The evaluation of one path in one document.
struct Selection<'s, 'a> {
    document: &'s Document<'a>,
    path: &'s Path,
    max_matches: usize,
    /// The values of each operand that begins at the root. They are the same for all candidates of its filter.
    absolute: Vec<OnceCell<Vec<Term<'a>>>>,
    /// The number of those values, which count as matches because they take memory.
    absolute_terms: Cell<usize>,
}

impl<'a> Selection<'_, 'a> {
    /// Feature level 6 repeats work that later levels save, and its charges must stay the same.
    fn saves_work(&self) -> bool {
        self.document.rules() != Rules::Original
    }

    /// Reports a malformed pattern even if the document has no string to test.
    fn compile_literals(&self) -> Result<()> {
        for PatternSlot { literal, compiled } in &self.path.patterns {
            let mut compiled = compiled.borrow_mut();
            if let (Some(text), None) = (literal, &*compiled) {
                *compiled = Some((text.clone(), Pattern::compile(text, self.document)?));
            }
        }
        Ok(())
    }

    fn follow(&self, mut steps: &[PathStep], from: Node) -> Result<Vec<Node>> {
        let mut nodes = vec![from];
        while let Some(step) = steps.split_off_first() {
            self.document.spend(self.document.prices.step)?;

            // Most descendants lead to no match, so the step after `..` runs on each without a list of them.
            let joins_next = matches!(step, PathStep::Descendants) && self.saves_work();
            let next = if joins_next { steps.split_off_first() } else { None };
            for node in std::mem::take(&mut nodes) {
                match next {
                    Some(next) => self.step_in_descendants(next, node, &mut nodes)?,
                    None => self.step(step, node, &mut nodes)?,
                }
            }
        }
        Ok(nodes)
    }

    /// Takes a step from a value, and from each array and object in it. A recursion here would multiply with that of
    /// nested filters.
    fn step_in_descendants(&self, step: &PathStep, top: Node, found: &mut Vec<Node>) -> Result<()> {
        self.step(step, top, found)?;

        let mut open = vec![self.document.children(top, 0)];
        while let Some(children) = open.last_mut() {
            self.document.spend(self.document.prices.candidate)?;
            match children.next().transpose()? {
                Some(child) if self.document.has_children(child) => {
                    self.step(step, child, found)?;
                    open.push(self.document.children(child, 0));
                }
                Some(_) => {}
                None => _ = open.pop(),
            }
        }
        Ok(())
    }

    fn check_matches(&self, count: usize) -> Result<()> {
        if count > self.max_matches {
            return Err(self.document.rules().exceeded(Limit::Matches(self.max_matches)));
        }
        Ok(())
    }

    fn add(&self, node: Option<Node>, found: &mut Vec<Node>) -> Result<()> {
        found.extend(node);
        self.check_matches(found.len())?;
        self.document.spend(self.document.prices.candidate)
    }

    fn step(&self, step: &PathStep, node: Node, found: &mut Vec<Node>) -> Result<()> {
        let document = self.document;
        // An index before the start means the first element.
        let position = |index: i64| -> Result<usize> {
            Ok(if index < 0 { document.measure(node)?.0.saturating_add_signed(index as isize) } else { index as usize })
        };

        match step {
            _ if !document.has_children(node) => Ok(()),
            PathStep::Names(names) => names.iter().try_for_each(|name| self.add(document.member(node, name)?, found)),
            PathStep::Children => document.children(node, 0).try_for_each(|child| self.add(Some(child?), found)),
            PathStep::Descendants => {
                self.add(Some(node), found)?;
                document.children(node, 0).try_for_each(|child| self.step(step, child?, found))
            }
            PathStep::Filter(filter) => document.children(node, 0).try_for_each(|child| {
                let child = child?;
                self.add(self.holds(filter, child)?.then_some(child), found)
            }),
            _ if document.kind(node) != Kind::Array => Ok(()),
            PathStep::Indexes(indexes) => {
                indexes.iter().try_for_each(|at| self.add(document.child(node, position(*at)?)?, found))
            }
            PathStep::Slice { start, end, step } => {
                let (start, end) = (position(*start)?, position(*end)?);
                let mut elements = (0..end.saturating_sub(start)).zip(document.children(node, start));
                elements.try_for_each(|(nth, child)| self.add((nth % step == 0).then_some(child?), found))
            }
        }
    }

    fn holds(&self, filter: &Filter, node: Node) -> Result<bool> {
        self.document.spend(self.document.prices.condition)?;
        match filter {
            Filter::Any(all) => any(all, |one| self.holds(one, node)),
            Filter::All(all) => Ok(!any(all, |one| Ok(!self.holds(one, node)?))?),
            Filter::Exists(operand) => Ok(!self.terms(operand, node)?.is_empty()),
            Filter::Compare(left, operator, right) => {
                let (left, right) = (self.terms(left, node)?, self.terms(right, node)?);
                let holds = any_pair(&left, &right, |left, right| self.compare(left, operator, right))?;
                Ok(holds != (*operator == "!="))
            }
            Filter::Matches(subject, pattern, slot) => {
                let subjects = self.terms(subject, node)?;
                let patterns = self.terms(pattern, node)?;
                let slot = &self.path.patterns[*slot];
                any_pair(&patterns, &subjects, |pattern, subject| self.matches(subject, pattern, slot))
            }
        }
    }

    fn terms<'t>(&'t self, operand: &'t Operand, node: Node) -> Result<Cow<'t, [Term<'t>]>> {
        self.document.spend(TERM_WORK)?;
        Ok(match operand {
            Operand::Literal(text) => Cow::Owned(vec![Term::Scalar(text)]),
            Operand::Relative(steps) => Cow::Owned(self.terms_at(steps, node)?),
            Operand::Absolute(steps, number) if self.saves_work() => Cow::Borrowed(self.absolute(steps, *number)?),
            Operand::Absolute(steps, _) => Cow::Owned(self.terms_at(steps, Node::ROOT)?),
        })
    }

    fn terms_at(&self, steps: &[PathStep], from: Node) -> Result<Vec<Term<'a>>> {
        let term = |node| match self.document.kind(node) {
            Kind::Array | Kind::Object => Ok(Term::Parent(node)),
            _ => self.document.scalar(node).map(Term::Scalar),
        };
        self.follow(steps, from)?.into_iter().map(term).collect()
    }

    fn absolute(&self, steps: &[PathStep], number: usize) -> Result<&[Term<'a>]> {
        if let Some(terms) = self.absolute[number].get() {
            return Ok(terms);
        }

        let terms = self.terms_at(steps, Node::ROOT)?;
        self.absolute_terms.set(self.absolute_terms.get() + terms.len());
        self.check_matches(self.absolute_terms.get())?;
        Ok(self.absolute[number].get_or_init(|| terms))
    }

    /// Treats `!=` like `==`.
    fn compare(&self, left: Term<'_>, operator: &str, right: Term<'_>) -> Result<bool> {
        self.document.spend(TERM_WORK)?;
        let (left, right) = match (left, right) {
            (Term::Scalar(left), Term::Scalar(right)) => (left, right),
            (Term::Parent(left), Term::Parent(right)) if matches!(operator, "==" | "!=") => {
                return self.document.equals(left, self.document, right);
            }
            _ => return Ok(false),
        };

        self.document.spend(left.len() + right.len())?;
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

    fn matches(&self, subject: Term<'_>, pattern: Term<'_>, slot: &PatternSlot) -> Result<bool> {
        self.document.spend(TERM_WORK)?;
        let (Term::Scalar(subject @ [b'"', ..]), Term::Scalar(text @ [b'"', ..])) = (subject, pattern) else {
            return Ok(false);
        };

        let mut compiled = slot.compiled.borrow_mut();
        let pattern = match &mut *compiled {
            Some((_, pattern)) if slot.literal.is_some() => pattern,
            Some((last, pattern)) if self.saves_work() && last == text => {
                self.document.spend(text.len())?;
                pattern
            }
            other => {
                let pattern = Pattern::compile(text, self.document)?;
                &mut other.insert((text.to_vec(), pattern)).1
            }
        };
        pattern.is_match(subject, self.document)
    }
}

fn any<T>(all: &[T], test: impl Fn(&T) -> Result<bool>) -> Result<bool> {
    all.iter().map(test).find(|result| *result != Ok(false)).unwrap_or(Ok(false))
}

fn any_pair<T: Copy>(outer: &[T], inner: &[T], test: impl Fn(T, T) -> Result<bool>) -> Result<bool> {
    // Only a test counts work, so a loop without any would be free.
    if inner.is_empty() {
        return Ok(false);
    }
    any(outer, |one| any(inner, |other| test(*one, *other)))
}
