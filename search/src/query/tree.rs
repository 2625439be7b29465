//! A parsed query. It refers to fields by their positions in the schema.

use std::rc::Rc;

use super::pattern::Pattern;
use crate::index::numbers::Range;
use crate::place::{Circle, Unit};

/// The memory of a term in the tree, besides its text.
pub(super) const TERM_BYTES: usize = 128;

/// Some text fields, in ascending order.
pub(crate) type Fields = Rc<[usize]>;

pub(crate) struct Query {
    pub(crate) filter: Node,
    /// `KNN`: the result has only the nearest of the filter's matches.
    pub(crate) nearest: Option<Knn>,
}

pub(crate) enum Node {
    All,
    Nothing,
    And(Vec<Node>, Proximity),
    /// Words in quotes.
    Phrase(Vec<Node>),
    Or(Vec<Node>),
    /// A union of a word, which comes first, and the terms that its stem adds.
    Stemmed(Vec<Node>),
    Not(Box<Node>),
    /// `~`: it matches every document, and adds to the scores of those that its child matches.
    Optional(Box<Node>),
    Weighted(f64, Box<Node>),
    /// `@field:`. It changes no result, because each word has its own fields.
    InFields(Fields, Box<Node>),
    Word(Fields, Pattern),
    Tags(usize, Vec<Pattern>),
    Numbers(usize, Range),
    Places(usize, Circle, Unit),
    Missing(usize),
    Vectors(Box<VectorRange>),
}

impl Node {
    /// Gives all its tags a weight of 0.
    pub(crate) fn mute_tags(&mut self) {
        match self {
            Self::Tags(..) => *self = Self::Weighted(0.0, Box::new(std::mem::replace(self, Self::Nothing))),
            Self::And(children, _) | Self::Or(children) => children.iter_mut().for_each(Self::mute_tags),
            Self::Optional(child) | Self::Weighted(_, child) | Self::InFields(_, child) => child.mute_tags(),
            _ => {}
        }
    }
}

/// How near to each other the words of an intersection have to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proximity {
    /// Maximum number of other words between them.
    pub(crate) slop: Option<usize>,
    pub(crate) is_in_order: bool,
}

impl Proximity {
    pub(crate) const PHRASE: Self = Self { slop: Some(0), is_in_order: true };

    pub(crate) fn is_any(self) -> bool {
        self == Self::default()
    }
}

pub(crate) struct Knn {
    pub(crate) field: usize,
    pub(crate) vector: Vec<f32>,
    pub(crate) count: usize,
    /// `EF_RUNTIME`
    pub(crate) ef: Option<usize>,
    /// The name of the distance in the rows.
    pub(crate) name: Vec<u8>,
    pub(crate) spelling: Spelling,
}

pub(crate) struct VectorRange {
    pub(crate) field: usize,
    pub(crate) vector: Vec<f32>,
    pub(crate) radius: f32,
    pub(crate) epsilon: Option<f64>,
    /// The name of the distance in the rows, if they have it.
    pub(crate) name: Option<Vec<u8>>,
    pub(crate) spelling: Spelling,
}

/// How the query writes a search for vectors. Only FT.EXPLAIN needs it.
#[derive(Default)]
pub(crate) struct Spelling {
    /// The name of the parameter with the vector.
    pub(super) parameter: Vec<u8>,
    /// The name and the value of each attribute that tunes the search.
    pub(super) tuning: Vec<(Vec<u8>, Vec<u8>)>,
}
