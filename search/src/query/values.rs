//! Parses the conditions on tags, numbers and places.

use std::ops::Bound;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Field, FieldKind};

use super::pattern::Pattern;
use super::scanner::{Scanner, unescape, unescape_punctuation};
use super::terms::NEEDS_INDEXEMPTY;
use super::tree::{Node, TERM_BYTES};
use crate::budget::Budget;
use crate::place::{Circle, Place, Unit};
use crate::words::lower_case;

/// A tag or a pattern in the case in which the field keeps its tags.
fn in_case_of(field: &Field, text: &[u8]) -> Vec<u8> {
    let is_case_sensitive = matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. });
    if is_case_sensitive { text.to_vec() } else { lower_case(text) }
}

/// The alternatives after `{`, with the closing brace.
pub(super) fn tags(scanner: &mut Scanner<'_>, field: &Field, budget: &Budget<'_>) -> Result<Vec<Pattern>, CmdError> {
    let mut patterns = vec![tag(scanner, field)?];
    while scanner.take(b"|") {
        budget.reserve(TERM_BYTES)?;
        patterns.push(tag(scanner, field)?);
    }
    scanner.expect("}")?;
    Ok(patterns)
}

/// One alternative. Its pieces are joined by single spaces.
fn tag(scanner: &mut Scanner<'_>, field: &Field) -> Result<Pattern, CmdError> {
    scanner.skip_spaces();
    if scanner.is_at_wildcard() {
        return Ok(Pattern::Wildcard(in_case_of(field, scanner.wildcard()?)));
    }

    let is_parameter = scanner.rest().starts_with(b"$");
    let has_star_before = scanner.take_adjacent(b"*");
    let mut literal = tag_piece(scanner)?;
    loop {
        scanner.skip_spaces();
        if scanner.rest().first().is_none_or(|next| b"|{}*".contains(next)) {
            break;
        }
        literal.push(b' ');
        literal.extend(tag_piece(scanner)?);
    }

    let has_star_after = scanner.take_adjacent(b"*");
    let pattern = Pattern::affix(has_star_before, in_case_of(field, &literal), has_star_after);

    // As in Redis, an empty parameter is no error, because it is often a user's input.
    let is_empty = matches!(&pattern, Pattern::Exact(tag) if tag.is_empty());
    if is_empty && !is_parameter && !field.indexes_empty { Err(NEEDS_INDEXEMPTY) } else { Ok(pattern) }
}

/// A text in quotes, a parameter, or the bytes up to the next space.
fn tag_piece(scanner: &mut Scanner<'_>) -> Result<Vec<u8>, CmdError> {
    if scanner.is_at_quotes() || scanner.rest().starts_with(b"\"") {
        return Ok(unescape_punctuation(scanner.quoted()?));
    }
    if let Some(value) = scanner.parameter()? {
        return Ok(unescape_punctuation(value));
    }

    let text = scanner.until(b"|{}* \t\r\n\x0c");
    if text.is_empty() { Err(scanner.expected("a tag")) } else { Ok(unescape(text)) }
}

fn bound(scanner: &mut Scanner<'_>) -> Result<Bound<f64>, CmdError> {
    let is_excluded = scanner.take(b"(");
    let number = scanner.number()?;
    Ok(if is_excluded { Bound::Excluded(number) } else { Bound::Included(number) })
}

/// One or two bounds after `[`, with the closing bracket.
pub(super) fn number_range(scanner: &mut Scanner<'_>, field: usize) -> Result<Node, CmdError> {
    let lower = bound(scanner)?;
    if matches!(lower, Bound::Included(_)) && scanner.take(b"]") {
        return Ok(Node::Numbers(field, (lower, lower)));
    }

    scanner.take(b",");
    let upper = bound(scanner)?;
    scanner.expect("]")?;
    Ok(Node::Numbers(field, (lower, upper)))
}

/// Whether an operator such as `>=` comes next.
pub(super) fn is_comparison(scanner: &mut Scanner<'_>) -> bool {
    scanner.skip_spaces();
    matches!(scanner.rest(), [b'<' | b'>', ..] | [b'=' | b'!', b'=', ..])
}

/// An operator with its number.
pub(super) fn comparison(scanner: &mut Scanner<'_>, field: usize) -> Result<Node, CmdError> {
    let operator = ["==", "!=", "<=", ">=", "<", ">"].into_iter().find(|operator| scanner.take(operator.as_bytes()));
    let number = scanner.number()?;
    let within = |lower: Bound<f64>, upper: Bound<f64>| Node::Numbers(field, (lower, upper));

    Ok(match operator {
        Some("<") => within(Bound::Unbounded, Bound::Excluded(number)),
        Some("<=") => within(Bound::Unbounded, Bound::Included(number)),
        Some(">") => within(Bound::Excluded(number), Bound::Unbounded),
        Some(">=") => within(Bound::Included(number), Bound::Unbounded),
        Some("!=") => Node::Not(Box::new(within(Bound::Included(number), Bound::Included(number)))),
        _ => within(Bound::Included(number), Bound::Included(number)),
    })
}

/// A longitude, a latitude, a radius and its unit after `[`, with the closing bracket.
pub(super) fn circle(scanner: &mut Scanner<'_>, field: usize) -> Result<Node, CmdError> {
    let start = scanner.at;
    let longitude = scanner.number()?;
    scanner.take(b",");
    let latitude = scanner.number()?;
    let center = Place::new(longitude, latitude);
    let center = center.ok_or_else(|| scanner.error_at(start, "Syntax error", "the coordinates are out of range"))?;

    scanner.take(b",");
    let radius = scanner.magnitude()?;
    scanner.take(b",");
    let unit = scanner.parsed("m, km, mi or ft", Unit::named)?;

    scanner.expect("]")?;
    Ok(Node::Places(field, Circle { center, meters: radius * unit.meters }, unit))
}
