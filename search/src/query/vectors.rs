//! Parses `KNN` and `VECTOR_RANGE`.

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, FieldKind, VectorSpec};

use super::attributes::Attributes;
use super::scanner::Scanner;
use super::tree::{Knn, Node, Spelling, VectorRange};
use crate::vector::elements;
use crate::words::read_word;

/// Notes the name of the parameter at this position.
fn spelling(scanner: &mut Scanner<'_>) -> Spelling {
    scanner.skip_spaces();
    let (parameter, _) = read_word(scanner.rest().get(1..).unwrap_or_default());
    Spelling { parameter, tuning: Vec::new() }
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
    let spelling = spelling(scanner);
    let vector = vector(scanner, spec)?;
    scanner.expect("]")?;
    Ok(Node::Vectors(Box::new(VectorRange { field, vector, radius, epsilon: None, name: None, spelling })))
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
    let mut spelling = spelling(scanner);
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
    check_distance_name(&name, definition)?;

    spelling.tuning = attributes.tuning;
    Ok(Knn { field, vector, count, ef: attributes.ef, name, spelling })
}

/// Checks that the name of a distance is not that of a field.
pub(super) fn check_distance_name(name: &[u8], definition: &Definition) -> Result<(), CmdError> {
    match definition.position_of(name) {
        Some(_) => Err(CmdError::new(format!("Property `{}` already exists in schema", CmdError::excerpt(name)))),
        None => Ok(()),
    }
}
