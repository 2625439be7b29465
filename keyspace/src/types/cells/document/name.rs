//! The names of a document's cells.
//!
//! That of the root is empty. Any other is the depth, the steps to the parent with their lengths, and the last step.
//! So parents sort before their children, and the elements of an array are adjacent and in their order.

use quorate_json::{MAX_DEPTH, parse};

use crate::base::wire::{self, Reader};
use crate::types::cells::position;

/// Precedes the position of an element. The text of a member's name begins with a quote.
const ELEMENT: u8 = b'[';

/// The way from a value to one of its children.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    /// The text of its name.
    Member(&'a [u8]),
    /// Its [position].
    Element(&'a [u8]),
}

impl<'a> Step<'a> {
    pub(crate) fn of(bytes: &'a [u8]) -> Self {
        bytes.strip_prefix(&[ELEMENT]).map_or(Self::Member(bytes), Self::Element)
    }

    fn is_valid(self) -> bool {
        match self {
            Self::Member(text) => text.starts_with(b"\"") && parse(text, None).is_ok_and(|name| name.text == text),
            Self::Element(at) => position::is_valid(at),
        }
    }
}

pub(super) fn depth(name: &[u8]) -> usize {
    name.first().map_or(0, |depth| usize::from(*depth))
}

/// The encoded steps of a name. `None` if it is malformed.
fn steps(name: &[u8]) -> Option<Vec<&[u8]>> {
    let Some((depth, rest)) = name.split_first() else { return Some(Vec::new()) };
    let mut reader = Reader::new("path", rest);
    let mut steps = (1..*depth).map(|_| reader.bytes().ok()).collect::<Option<Vec<_>>>()?;
    steps.push(reader.take(reader.left()).ok()?);
    Some(steps)
}

fn steps_of_valid(name: &[u8]) -> Vec<&[u8]> {
    steps(name).expect("invariant: the name of a cell is valid")
}

fn prefix_of(depth: usize, steps: &[&[u8]]) -> Vec<u8> {
    let mut prefix = vec![depth as u8];
    steps.iter().for_each(|step| wire::put_bytes(&mut prefix, step));
    prefix
}

fn of_steps(steps: &[&[u8]]) -> Vec<u8> {
    let Some((last, to_parent)) = steps.split_last() else { return Vec::new() };
    [&prefix_of(steps.len(), to_parent), *last].concat()
}

/// What the names of the descendants that are this many levels below a node begin with.
pub(crate) fn below(name: &[u8], levels: usize) -> Vec<u8> {
    prefix_of(depth(name) + levels, &steps_of_valid(name))
}

/// The name of a child. `prefix` is one level [`below`] its parent.
pub(crate) fn child(prefix: &[u8], step: Step<'_>) -> Vec<u8> {
    match step {
        Step::Member(text) => [prefix, text].concat(),
        Step::Element(at) => [prefix, &[ELEMENT], at].concat(),
    }
}

/// The name of the parent, and the step from there. `None` for the root.
pub(super) fn parent(name: &[u8]) -> Option<(Vec<u8>, Step<'_>)> {
    let steps = steps_of_valid(name);
    let (last, to_parent) = steps.split_last()?;
    Some((of_steps(to_parent), Step::of(last)))
}

pub(super) fn is_valid(name: &[u8]) -> bool {
    let is_canonical =
        |steps: Vec<&[u8]>| of_steps(&steps) == name && steps.iter().all(|step| Step::of(step).is_valid());
    depth(name) <= MAX_DEPTH && steps(name).is_some_and(is_canonical)
}

/// See [`position::has_room`].
pub(crate) fn has_room(name: &[u8]) -> bool {
    let is_roomy = |step: &&[u8]| !matches!(Step::of(step), Step::Element(at) if !position::has_room(at));
    steps(name).is_some_and(|steps| steps.iter().all(is_roomy))
}
