//! Parses the attributes after `=>`, and applies them to their term.

use quorate_keyspace::CmdError;
use quorate_keyspace::number::parse_int;

use super::scanner::{Scanner, unescape};
use super::tree::{Node, Proximity};

/// A larger weight counts as this one. An infinite one would give a score of NaN inside a weight of 0.
const MAX_WEIGHT: f64 = 1e9;

/// The attributes that were given for a term.
#[derive(Default)]
pub(super) struct Attributes {
    weight: Option<f64>,
    /// `Some(None)` stands for -1, which leaves the slop to the query's `SLOP`.
    slop: Option<Option<usize>>,
    is_in_order: Option<bool>,
    pub(super) ef: Option<usize>,
    epsilon: Option<f64>,
    pub(super) distance_name: Option<Vec<u8>>,
    /// The names and values of those that tune a search for vectors.
    pub(super) tuning: Vec<(Vec<u8>, Vec<u8>)>,
    /// Where the name begins of the first one that needs a search for vectors.
    first_of_vectors: Option<usize>,
}

fn boolean(text: &[u8]) -> Option<bool> {
    match text.to_ascii_lowercase().as_slice() {
        b"true" | b"1" => Some(true),
        b"false" | b"0" => Some(false),
        _ => None,
    }
}

impl Attributes {
    /// The attributes after `{`, with the closing brace.
    pub(super) fn parse_list(&mut self, scanner: &mut Scanner<'_>) -> Result<(), CmdError> {
        while !scanner.take(b"}") {
            scanner.expect("$")?;
            let start = scanner.at;
            let name = scanner.word("the name of an attribute")?;
            scanner.expect(":")?;
            self.parse_value(scanner, &name, start)?;
            while scanner.take(b";") {}
        }
        Ok(())
    }

    /// The value of the attribute whose name begins at `start`.
    pub(super) fn parse_value(&mut self, scanner: &mut Scanner<'_>, name: &[u8], start: usize) -> Result<(), CmdError> {
        match name.to_ascii_lowercase().as_slice() {
            b"weight" => self.weight = Some(scanner.magnitude()?.min(MAX_WEIGHT)),
            b"slop" => {
                let slop =
                    scanner.parsed("a whole number from -1", |text| parse_int(text).filter(|slop| *slop >= -1))?;
                self.slop = Some(usize::try_from(slop).ok());
            }
            b"inorder" => self.is_in_order = Some(scanner.parsed("true or false", boolean)?),
            b"as" | b"yield_distance_as" => {
                if self.distance_name.is_some() {
                    return Err(CmdError::fixed("Distance field was specified twice for vector query"));
                }
                self.distance_name = Some(unescape(scanner.value("a name")?));
                self.first_of_vectors.get_or_insert(start);
            }
            _ => self.parse_tuning(scanner, name, start)?,
        }
        Ok(())
    }

    fn parse_tuning(&mut self, scanner: &mut Scanner<'_>, name: &[u8], start: usize) -> Result<(), CmdError> {
        let value = match name.to_ascii_lowercase().as_slice() {
            b"ef_runtime" | b"search_window_size" => self.ef.insert(scanner.count()?).to_string().into_bytes(),
            b"epsilon" => self.epsilon.insert(scanner.magnitude()?).to_string().into_bytes(),
            // These hints choose among the algorithms of Redis, and change no exact result.
            b"hybrid_policy" | b"batch_size" | b"use_search_history" | b"search_buffer_capacity" | b"shard_k_ratio" => {
                scanner.value("a value")?.to_vec()
            }
            _ => return Err(scanner.error_at(start, "Invalid attribute", "it is not supported")),
        };

        self.tuning.retain(|(own, _)| !own.eq_ignore_ascii_case(name));
        self.tuning.push((name.to_vec(), value));
        self.first_of_vectors.get_or_insert(start);
        Ok(())
    }

    /// Gives them to a node, in place of those that it has. `outer` is the query's `SLOP` and `INORDER`.
    pub(super) fn apply_to(mut self, node: Node, outer: Proximity, scanner: &Scanner<'_>) -> Result<Node, CmdError> {
        let weight = self.weight;
        let node = match node {
            Node::InFields(fields, child) => {
                return Ok(Node::InFields(fields, Box::new(self.apply_to(*child, outer, scanner)?)));
            }
            Node::Weighted(former, child) => {
                self.weight.get_or_insert(former);
                return self.apply_to(*child, outer, scanner);
            }
            // As in Redis, the weight of a word is not that of the other words with its stem.
            Node::Stemmed(mut terms) => {
                let word = self.apply_to(terms.remove(0), outer, scanner)?;
                terms.insert(0, word);
                return Ok(Node::Stemmed(terms));
            }
            Node::Vectors(mut range) => {
                range.epsilon = self.epsilon.or(range.epsilon);
                range.name = self.distance_name.or(range.name.take());
                range.spelling.tuning.extend(self.tuning);
                Node::Vectors(range)
            }
            _ if let Some(start) = self.first_of_vectors => {
                return Err(scanner.error_at(start, "Invalid attribute", "only KNN and VECTOR_RANGE have it"));
            }
            Node::And(children, former) => {
                let slop = self.slop.map_or(former.slop, |slop| slop.or(outer.slop));
                let is_in_order = self.is_in_order.unwrap_or(former.is_in_order) || outer.is_in_order;
                Node::And(children, Proximity { slop, is_in_order })
            }
            other => other,
        };

        Ok(match weight {
            Some(weight) => Node::Weighted(weight, Box::new(node)),
            None => node,
        })
    }
}
