//! Reads the fields of a hash or of a JSON document: as values to index, and as values of rows.

use std::borrow::Cow;

use quorate_json::{Kind, Node, Path, Rules, Text, unquote};
use quorate_keyspace::schema::{Definition, FieldKind, Source, VectorSpec};
use quorate_keyspace::{CmdError, Document};

use crate::budget::Budget;
use crate::place::Place;
use crate::value::{PathMatches, Value, parse_number};
use crate::vector::elements;
use crate::words::is_word_byte;

/// Why a document cannot be indexed.
pub(crate) type Failure = &'static str;

const WRONG_TYPE: Failure = "its JSON type does not fit the field";
const TOO_COSTLY: Failure = "its path needs too much work";

/// A field of a hash, or a parsed path.
pub(crate) enum Selector {
    Field(Vec<u8>),
    Path(Path),
    /// Text that is no valid path. It matches nothing.
    Invalid,
}

impl Selector {
    pub(crate) fn new(source: Source, path: &[u8]) -> Self {
        match source {
            Source::Hash => Self::Field(path.to_vec()),
            Source::Json => Path::parse_with(&with_first_dot(path), Rules::Revised).map_or(Self::Invalid, Self::Path),
        }
    }

    /// One for each field of a schema. An index cannot keep them, because threads cannot share a parsed path.
    pub(crate) fn of_fields(definition: &Definition) -> Vec<Self> {
        definition.fields.iter().map(|field| Self::new(definition.source, &field.path)).collect()
    }
}

/// As in Redis, `$name` means `$.name`.
fn with_first_dot(path: &[u8]) -> Cow<'_, [u8]> {
    match path {
        [b'$', first, ..] if is_word_byte(*first) => [b"$.", &path[1..]].concat().into(),
        _ => path.into(),
    }
}

/// What a document has for one field of a schema. A path can match several values, and so can an array.
pub(crate) enum Values<'a> {
    Missing,
    Strings(Vec<Cow<'a, [u8]>>),
    Numbers(Vec<f64>),
    Places(Vec<Place>),
    Vectors(Vec<Vec<f32>>),
}

/// A document that is being read.
pub(crate) enum Content<'a> {
    Hash(&'a Document<'a>),
    /// With the size of its text.
    Json(quorate_json::Document<'a>, usize),
}

/// Calls `read` with the content of a document.
pub(crate) fn with_content<T>(document: &Document<'_>, read: impl FnOnce(&Content<'_>) -> T) -> T {
    let Some(text) = document.json() else { return read(&Content::Hash(document)) };
    let limit = Rules::Revised.work_limit(text.bytes());
    read(&Content::Json(quorate_json::Document::with_rules(&text, limit, Rules::Revised), text.bytes()))
}

impl<'a> Content<'a> {
    /// The bytes that a selector may have to read. A field of a hash is found directly.
    pub(crate) fn searched_bytes(&self) -> usize {
        if let Self::Json(_, bytes) = self { *bytes } else { 0 }
    }

    /// The values to index for a field of this kind.
    pub(crate) fn values(&self, selector: &Selector, kind: &FieldKind) -> Result<Values<'a>, Failure> {
        match (self, selector) {
            (Self::Hash(hash), Selector::Field(name)) => match hash.field(name) {
                Some(bytes) => hash_values(bytes, kind),
                None => Ok(Values::Missing),
            },
            (Self::Json(json, _), Selector::Path(path)) => {
                let nodes = json.select(path).map_err(|_| TOO_COSTLY)?;
                if nodes.is_empty() { Ok(Values::Missing) } else { json_values(json, &nodes, kind) }
            }
            _ => Ok(Values::Missing),
        }
    }

    /// The value for a row: the field of a hash, or the first match of a path. An array or an object becomes its JSON
    /// text.
    pub(crate) fn value(&self, selector: &Selector) -> Option<Value> {
        match (self, selector) {
            (Self::Hash(hash), Selector::Field(name)) => hash.field(name).map(|bytes| Value::Text(bytes.to_vec())),
            (Self::Json(json, _), Selector::Path(path)) => json_value(json, *json.select(path).ok()?.first()?),
            _ => None,
        }
    }

    /// Like [`Content::value`], but with all matches of a path. An empty array counts as no match, as in Redis.
    pub(crate) fn all_matches(&self, selector: &Selector, budget: &Budget<'_>) -> Result<Option<Value>, CmdError> {
        let (Self::Json(json, _), Selector::Path(path)) = (self, selector) else { return Ok(self.value(selector)) };
        let nodes = json.select(path).unwrap_or_default();
        let Some(first) = nodes.first().and_then(|node| first_element(json, *node)) else { return Ok(None) };

        let mut array = Vec::new();
        for text in nodes.iter().filter_map(|node| json_text(json, *node)) {
            // Nested matches repeat their text, so the array can be much larger than the document.
            if array.len() > self.searched_bytes() {
                budget.reserve(text.len())?;
            }
            array.push(if array.is_empty() { b'[' } else { b',' });
            array.extend(text);
        }
        array.push(b']');
        Ok(Some(Value::Matches(Box::new(PathMatches { first, json: array }))))
    }

    /// Whether a path matches exactly one value, which is no array.
    pub(crate) fn is_single(&self, selector: &Selector) -> bool {
        let (Self::Json(json, _), Selector::Path(path)) = (self, selector) else { return true };
        matches!(json.select(path).as_deref(), Ok([only]) if json.kind(*only) != Kind::Array)
    }

    /// All fields of a hash, or the whole JSON document under the name `$`.
    pub(crate) fn for_each_field<E>(&self, mut each: impl FnMut(&[u8], Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        match self {
            Self::Hash(hash) => hash.fields().try_for_each(|(name, value)| each(name, value.to_vec())),
            Self::Json(json, _) => json_text(json, Node::ROOT).map_or(Ok(()), |text| each(b"$", text)),
        }
    }
}

fn hash_values<'a>(bytes: &'a [u8], kind: &FieldKind) -> Result<Values<'a>, Failure> {
    Ok(match kind {
        FieldKind::Text { .. } | FieldKind::Tag { .. } => Values::Strings(vec![bytes.into()]),
        FieldKind::Numeric => Values::Numbers(vec![parse_number(bytes).ok_or("it is no number")?]),
        FieldKind::Geo => Values::Places(vec![place(bytes)?]),
        FieldKind::Vector(spec) => Values::Vectors(vec![elements::decode(spec, bytes)?]),
    })
}

fn place(text: &[u8]) -> Result<Place, Failure> {
    Place::parse(text).ok_or("it is no longitude with a latitude")
}

fn json_values<'a>(json: &quorate_json::Document<'a>, nodes: &[Node], kind: &FieldKind) -> Result<Values<'a>, Failure> {
    if let FieldKind::Vector(spec) = kind {
        let arrays = nodes.iter().filter(|node| json.kind(**node) != Kind::Null);
        return arrays.map(|node| json_vector(json, *node, spec)).collect::<Result<_, _>>().map(Values::Vectors);
    }

    let scalars = scalars(json, nodes)?.into_iter();
    let string = |text: &'a [u8]| if text.starts_with(b"\"") { Ok(unquote(text)) } else { Err(WRONG_TYPE) };
    Ok(match kind {
        FieldKind::Tag { .. } => {
            let tag = |text: &'a [u8]| if matches!(text, b"true" | b"false") { Ok(text.into()) } else { string(text) };
            Values::Strings(scalars.map(tag).collect::<Result<_, _>>()?)
        }
        FieldKind::Numeric => Values::Numbers(scalars.map(parse_number).collect::<Option<_>>().ok_or(WRONG_TYPE)?),
        FieldKind::Geo => Values::Places(scalars.map(|text| place(&string(text)?)).collect::<Result<_, _>>()?),
        _ => Values::Strings(scalars.map(string).collect::<Result<_, _>>()?),
    })
}

/// The texts of these values, and of the elements of those that are arrays, without nulls.
fn scalars<'a>(json: &quorate_json::Document<'a>, nodes: &[Node]) -> Result<Vec<&'a [u8]>, Failure> {
    let mut texts = Vec::new();
    let mut add = |node: Node| {
        match json.kind(node) {
            Kind::Null => {}
            Kind::Array | Kind::Object => return Err(WRONG_TYPE),
            _ => texts.push(json.scalar(node).map_err(|_| TOO_COSTLY)?),
        }
        Ok(())
    };

    for node in nodes {
        if json.kind(*node) == Kind::Array {
            json.children(*node, 0).try_for_each(|element| add(element.map_err(|_| TOO_COSTLY)?))?;
        } else {
            add(*node)?;
        }
    }
    Ok(texts)
}

fn json_vector(json: &quorate_json::Document<'_>, node: Node, spec: &VectorSpec) -> Result<Vec<f32>, Failure> {
    // Canonical text has no whitespace, so splitting it is exact, and much faster than visiting each element.
    let text = json_text(json, node).ok_or(TOO_COSTLY)?;
    let list = std::str::from_utf8(&text).ok().and_then(|text| text.strip_prefix('[')?.strip_suffix(']'));
    let numbers = list.ok_or(WRONG_TYPE)?.split(',').take(spec.dimensions + 1).map(str::parse::<f32>);
    elements::prepare(spec, numbers.collect::<Result<_, _>>().map_err(|_| WRONG_TYPE)?)
}

fn json_text(json: &quorate_json::Document<'_>, node: Node) -> Option<Vec<u8>> {
    let range = json.range(node).ok()?;
    let mut text = Vec::with_capacity(range.len());
    json.pieces(range).for_each(|piece| text.extend_from_slice(piece));
    Some(text)
}

/// The first element of an array, or any other value itself.
fn first_element(json: &quorate_json::Document<'_>, node: Node) -> Option<Value> {
    let first = if json.kind(node) == Kind::Array { json.children(node, 0).next()?.ok()? } else { node };
    json_value(json, first)
}

fn json_value(json: &quorate_json::Document<'_>, node: Node) -> Option<Value> {
    Some(match json.kind(node) {
        Kind::Null => Value::Null,
        Kind::Boolean => Value::of_bool(json.scalar(node).ok()? == b"true"),
        Kind::Number => Value::Number(parse_number(json.scalar(node).ok()?)?),
        Kind::String => Value::Text(unquote(json.scalar(node).ok()?).into_owned()),
        Kind::Array | Kind::Object => Value::Text(json_text(json, node)?),
    })
}
