//! Parses `KNN`, `VECTOR_RANGE`, and the attributes after `=>`, most of which concern vectors.

use quorate_keyspace::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::schema::{Definition, FieldKind, VectorSpec};

use super::scanner::{Scanner, unescape};
use super::tree::{Knn, Node, VectorRange};
use crate::vector::elements;

/// A larger weight counts as this one. An infinite one would give a score of NaN inside a weight of 0.
const MAX_WEIGHT: f64 = 1e9;

/// The attributes that were given for a term.
#[derive(Default)]
pub(super) struct Attributes {
    weight: Option<f64>,
    slop: Option<Option<usize>>,
    is_in_order: Option<bool>,
    ef: Option<usize>,
    epsilon: Option<f64>,
    distance_name: Option<Vec<u8>>,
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
            scanner.take(b";");
        }
        Ok(())
    }

    /// The value of the attribute whose name begins at `start`.
    fn parse_value(&mut self, scanner: &mut Scanner<'_>, name: &[u8], start: usize) -> Result<(), CmdError> {
        let boolean = |text: &[u8]| match text.to_ascii_lowercase().as_slice() {
            b"true" | b"1" => Some(true),
            b"false" | b"0" => Some(false),
            _ => None,
        };

        match name.to_ascii_lowercase().as_slice() {
            b"weight" => self.weight = Some(scanner.magnitude()?.min(MAX_WEIGHT)),
            b"slop" => self.slop = Some(usize::try_from(scanner.parsed("a whole number", parse_int)?).ok()),
            b"inorder" => self.is_in_order = Some(scanner.parsed("true or false", boolean)?),
            b"ef_runtime" | b"search_window_size" => self.ef = Some(scanner.count()?),
            b"epsilon" => self.epsilon = Some(scanner.magnitude()?),
            b"as" | b"yield_distance_as" => self.distance_name = Some(unescape(scanner.value("a name")?)),
            // These hints choose among the algorithms of Redis, and change no exact result.
            b"hybrid_policy" | b"batch_size" | b"use_search_history" | b"search_buffer_capacity" | b"shard_k_ratio" => {
                scanner.value("a value")?;
            }
            _ => return Err(scanner.error_at(start, "Invalid attribute", "it is not supported")),
        }
        Ok(())
    }

    pub(super) fn apply_to(self, mut node: Node) -> Node {
        match &mut node {
            Node::And(_, proximity) => {
                proximity.slop = self.slop.unwrap_or(proximity.slop);
                proximity.is_in_order = self.is_in_order.unwrap_or(proximity.is_in_order);
            }
            Node::Vectors(range) => {
                range.epsilon = self.epsilon.or(range.epsilon);
                range.name = self.distance_name.or(range.name.take());
            }
            _ => {}
        }

        match self.weight {
            Some(weight) => Node::Weighted(weight, Box::new(node)),
            None => node,
        }
    }
}

fn vector(scanner: &mut Scanner<'_>, spec: &VectorSpec) -> Result<Vec<f32>, CmdError> {
    scanner.skip_spaces();
    let bytes = scanner.parameter()?.ok_or_else(|| scanner.expected("a parameter with the vector"))?;

    let size = spec.dimensions * spec.element.bytes();
    if bytes.len() != size {
        return Err(CmdError::new(format!(
            "Error parsing vector similarity query: query vector blob size ({}) does not match index's expected size ({size}).",
            bytes.len()
        )));
    }
    elements::decode(spec, bytes).map_err(|why| CmdError::new(format!("ERR the vector of the query is invalid: {why}")))
}

/// A range query after `[`, with the closing bracket.
pub(super) fn range(scanner: &mut Scanner<'_>, field: usize, spec: &VectorSpec) -> Result<Node, CmdError> {
    if !scanner.take_keyword("vector_range") {
        return Err(scanner.expected("VECTOR_RANGE"));
    }
    let radius = scanner.magnitude()? as f32;
    let vector = vector(scanner, spec)?;
    scanner.expect("]")?;
    Ok(Node::Vectors(Box::new(VectorRange { field, vector, radius, epsilon: None, name: None })))
}

/// The clause after `=>[`, with the closing bracket and any attributes.
pub(super) fn knn(scanner: &mut Scanner<'_>, definition: &Definition) -> Result<Knn, CmdError> {
    if !scanner.take_keyword("knn") {
        return Err(scanner.expected("KNN"));
    }
    let count = scanner.count()?;

    scanner.expect("@")?;
    let start = scanner.at;
    let field_name = scanner.word("the name of a field")?;
    let unknown = || scanner.error_at(start, "Unknown field", "the index has no field with this name");
    let field = definition.position_of(&field_name).ok_or_else(unknown)?;
    let FieldKind::Vector(spec) = &definition.fields[field].kind else {
        return Err(scanner.error_at(start, "Expected a VECTOR field", "KNN compares vectors"));
    };
    let vector = vector(scanner, spec)?;

    let mut attributes = Attributes::default();
    while !scanner.take(b"]") {
        let start = scanner.at;
        let name = scanner.word("']'")?;
        attributes.parse_value(scanner, &name, start)?;
    }
    if scanner.take(b"=>") {
        scanner.expect("{")?;
        attributes.parse_list(scanner)?;
    }

    let name = attributes.distance_name.unwrap_or_else(|| [b"__", &field_name[..], b"_score"].concat());
    if definition.position_of(&name).is_some() {
        return Err(CmdError::new(format!("Property `{}` already exists in schema", CmdError::excerpt(&name))));
    }
    Ok(Knn { field, vector, count, ef: attributes.ef, name })
}
