//! Parses the arguments of FT.CREATE and FT.ALTER.
//!
//! Invariant: every replica parses them, so what this file accepts, and the texts of its errors, belong to a feature
//! level.

use std::ops::RangeInclusive;

use quorate_json::{Path, Rules};

use super::{
    Definition, Element, Field, FieldKind, GraphSpec, InitialScan, LANGUAGES, MAX_FIELDS, Metric, Source, VectorSpec,
};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level::{self, Level};
use crate::base::number::{parse_double, parse_int};

const MAX_PREFIXES: usize = 256;
const MAX_STOPWORDS: usize = 1024;
const MAX_DIMENSIONS: usize = 32_768;
const MAX_LINKS: usize = 512;
const MAX_CANDIDATES: usize = 1 << 20;

/// Options of an index that only tune RediSearch's own structures, or have no effect at earlier levels.
const INDEX_HINTS: [&str; 7] =
    ["maxtextfields", "nooffsets", "nohl", "nofields", "nofreqs", "skipinitialscan", "async"];
/// Attributes of a vector field that only do so. Each has a value.
const VECTOR_HINTS: [&str; 6] = ["initial_cap", "block_size", "compression", "training_threshold", "reduce", "rerank"];

fn unsupported(what: &[u8]) -> CmdError {
    CmdError::new(format!(
        "ERR {} is not supported in an index; nothing was changed",
        CmdError::excerpt(what).to_uppercase()
    ))
}

/// Takes the value of an option.
fn value<'a>(args: &mut Args<'a>, option: &str) -> Result<&'a [u8], CmdError> {
    args.optional().ok_or_else(|| CmdError::new(format!("ERR {option} needs a value")))
}

fn integer(args: &mut Args<'_>, option: &str, range: RangeInclusive<usize>) -> Result<usize, CmdError> {
    let number = parse_int(value(args, option)?).and_then(|number| usize::try_from(number).ok());
    let error = || CmdError::new(format!("ERR {option} must be an integer from {} to {}", range.start(), range.end()));
    number.filter(|number| range.contains(number)).ok_or_else(error)
}

fn fraction(args: &mut Args<'_>, option: &str, most: f64) -> Result<f64, CmdError> {
    let number = parse_double(value(args, option)?).filter(|number| (0.0..=most).contains(number));
    number.ok_or_else(|| CmdError::new(format!("ERR {option} must be a number from 0 to {most}")))
}

/// Takes a count, and that many strings.
fn strings(args: &mut Args<'_>, option: &str, most: usize) -> Result<Vec<Vec<u8>>, CmdError> {
    let count = integer(args, option, 0..=most)?;
    let strings = args.take(count).ok_or_else(|| CmdError::new(format!("ERR {option} lacks some of its values")))?;
    Ok(strings.iter().map(|string| string.to_vec()).collect())
}

/// Takes the name of one of the `choices`.
fn choice<T: Copy>(
    args: &mut Args<'_>,
    option: &str,
    choices: &[T],
    name_of: fn(T) -> &'static str,
) -> Result<T, CmdError> {
    let given = value(args, option)?;
    choices.iter().copied().find(|choice| is(given, name_of(*choice))).ok_or_else(|| {
        let names: Vec<&str> = choices.iter().copied().map(name_of).collect();
        CmdError::new(format!("ERR {option} must be one of {}", names.join(", ")))
    })
}

impl Definition {
    /// Parses the arguments of FT.CREATE, from the name of the index on.
    ///
    /// # Errors
    /// The reply, if they are invalid or use a feature that is not supported.
    pub fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        Self::parse_at(args, Level::MAX)
    }

    /// Like [`Definition::parse`], with the options that a feature level has.
    pub(crate) fn parse_at(args: &mut Args<'_>, level: Level) -> Result<Self, CmdError> {
        let mut definition = Self {
            name: args.next()?.to_vec(),
            source: Source::Hash,
            prefixes: Vec::new(),
            filter: None,
            score: 1.0,
            language: LANGUAGES[0],
            stopwords: None,
            stores_positions: true,
            initial_scan: InitialScan::Full,
            fields: Vec::new(),
        };

        while !args.keyword("schema") {
            let option = args.optional().ok_or(CmdError::fixed("No schema found"))?;
            definition.parse_option(option, args, level)?;
        }
        if definition.prefixes.is_empty() {
            definition.prefixes.push(Vec::new());
        }

        if args.is_empty() {
            return Err(CmdError::fixed("Fields arguments are missing"));
        }
        for field in definition.parse_fields(args)? {
            definition.add_field(field)?;
        }
        Ok(definition)
    }

    fn parse_option(&mut self, option: &[u8], args: &mut Args<'_>, level: Level) -> Result<(), CmdError> {
        match &option.to_ascii_lowercase()[..] {
            b"on" => self.source = choice(args, "ON", &[Source::Hash, Source::Json], Source::name)?,
            b"prefix" => self.prefixes = strings(args, "PREFIX", MAX_PREFIXES)?,
            b"score" => self.score = fraction(args, "SCORE", 1.0)?,
            b"stopwords" => self.stopwords = Some(strings(args, "STOPWORDS", MAX_STOPWORDS)?),
            b"language" => {
                self.language = choice(args, "LANGUAGE", &LANGUAGES, |name| name)?;
                if self.language == "chinese" {
                    return Err(unsupported(b"LANGUAGE chinese"));
                }
            }
            b"nooffsets" if level >= level::EXTENDED_SEARCH => self.stores_positions = false,
            b"skipinitialscan" if level >= level::SKIPPED_SCANS => self.initial_scan = InitialScan::SkippedAt(0),
            b"indexall" => _ = value(args, "INDEXALL")?,
            b"filter" if level >= level::EXTENDED_SEARCH => {
                let text = value(args, "FILTER")?;
                super::expression::parse(text)?;
                self.filter = Some(text.to_vec());
            }
            b"filter" | b"language_field" | b"score_field" | b"payload_field" | b"temporary" => {
                return Err(unsupported(option));
            }
            _ if INDEX_HINTS.iter().any(|hint| is(option, hint)) => {}
            _ => return Err(CmdError::new(format!("Unknown argument `{}`", CmdError::excerpt(option)))),
        }
        Ok(())
    }

    /// Parses all remaining arguments as fields for this index.
    pub(crate) fn parse_fields(&self, args: &mut Args<'_>) -> Result<Vec<Field>, CmdError> {
        let mut fields = Vec::new();
        while !args.is_empty() {
            fields.push(parse_field(self.source, args)?);
        }
        Ok(fields)
    }

    /// Adds a field to the end of the schema.
    pub(crate) fn add_field(&mut self, field: Field) -> Result<(), CmdError> {
        if self.position_of(&field.name).is_some() {
            return Err(CmdError::new(format!("Duplicate field in schema - {}", CmdError::excerpt(&field.name))));
        }
        if self.fields.len() == MAX_FIELDS {
            return Err(CmdError::new(format!("Schema is limited to {MAX_FIELDS} fields")));
        }
        self.fields.push(field);
        Ok(())
    }
}

impl Field {
    /// A field without options.
    pub(super) fn new(path: &[u8], name: &[u8], kind: FieldKind) -> Self {
        Self {
            path: path.to_vec(),
            name: name.to_vec(),
            kind,
            is_sortable: false,
            sorts_by_case: false,
            is_indexed: true,
            indexes_empty: false,
            indexes_missing: false,
            has_suffix_hint: false,
        }
    }

    /// Takes the next argument if it is an option of this field. Otherwise it begins the next field, and this returns
    /// false.
    fn parse_option(&mut self, args: &mut Args<'_>) -> Result<bool, CmdError> {
        let mut rest = args.clone();
        let Some(option) = rest.optional() else { return Ok(false) };
        let has_strings = matches!(self.kind, FieldKind::Text { .. } | FieldKind::Tag { .. });
        let can_sort = !matches!(self.kind, FieldKind::Vector(_));

        match (&option.to_ascii_lowercase()[..], &mut self.kind) {
            (b"nostem", FieldKind::Text { has_stems, .. }) => *has_stems = false,
            (b"weight", FieldKind::Text { weight, .. }) => *weight = fraction(&mut rest, "WEIGHT", 1e9)?,
            (b"phonetic", FieldKind::Text { .. }) => return Err(unsupported(option)),
            (b"casesensitive", FieldKind::Tag { is_case_sensitive, .. }) => *is_case_sensitive = true,
            (b"separator", FieldKind::Tag { separator, .. }) => match value(&mut rest, "SEPARATOR")? {
                [byte] => *separator = Some(*byte),
                _ => return Err(CmdError::fixed("Tag separator must be a single character")),
            },
            (b"withsuffixtrie", _) if has_strings => self.has_suffix_hint = true,
            (b"indexempty", _) if has_strings => self.indexes_empty = true,
            (b"indexmissing", _) => self.indexes_missing = true,
            (b"sortable", _) if can_sort => self.is_sortable = true,
            (b"unf", _) if self.is_sortable => self.sorts_by_case = true,
            (b"noindex", _) if can_sort => self.is_indexed = false,
            _ => return Ok(false),
        }

        *args = rest;
        Ok(true)
    }
}

fn parse_field(source: Source, args: &mut Args<'_>) -> Result<Field, CmdError> {
    let path = args.next()?;
    let name = if args.keyword("as") { value(args, "AS")? } else { path };
    if source == Source::Json && Path::parse_with(path, Rules::Revised).is_err() {
        return Err(CmdError::new(format!(
            "Invalid JSONPath '{}' in attribute '{}'",
            CmdError::excerpt(path),
            CmdError::excerpt(name)
        )));
    }

    let lacks_type = || CmdError::new(format!("Field `{}` does not have a type", CmdError::excerpt(name)));
    let type_name = args.optional().ok_or_else(lacks_type)?;
    let kind = match &type_name.to_ascii_lowercase()[..] {
        b"text" => FieldKind::Text { weight: 1.0, has_stems: true },
        // A JSON document has arrays for several tags.
        b"tag" => FieldKind::Tag { separator: (source == Source::Hash).then_some(b','), is_case_sensitive: false },
        b"numeric" => FieldKind::Numeric,
        b"geo" => FieldKind::Geo,
        b"vector" => FieldKind::Vector(parse_vector(args)?),
        b"geoshape" => return Err(unsupported(type_name)),
        _ => return Err(CmdError::new(format!("Invalid field type for field `{}`", CmdError::excerpt(name)))),
    };

    let mut field = Field::new(path, name, kind);
    while field.parse_option(args)? {}
    Ok(field)
}

fn parse_vector(args: &mut Args<'_>) -> Result<VectorSpec, CmdError> {
    let algorithm = choice(args, "The algorithm of a vector", &["FLAT", "HNSW", "SVS-VAMANA"], |name| name)?;
    let count = integer(args, "The number of a vector's attributes", 0..=64)?;
    let attributes = args.take(count).ok_or(CmdError::fixed("ERR a vector field lacks some of its attributes"))?;
    let attributes = &mut Args::new(attributes, 0);

    let mut element = None;
    let mut dimensions = None;
    let mut metric = None;
    let mut graph = (algorithm != "FLAT").then(GraphSpec::default);
    while let Some(attribute) = attributes.optional() {
        // An HNSW graph stands in for SVS-VAMANA, whose attributes have the same roles.
        match (&attribute.to_ascii_lowercase()[..], &mut graph) {
            (b"type", _) => element = Some(choice(attributes, "TYPE", &Element::ALL, Element::name)?),
            (b"dim", _) => dimensions = Some(integer(attributes, "DIM", 1..=MAX_DIMENSIONS)?),
            (b"distance_metric", _) => {
                metric = Some(choice(attributes, "DISTANCE_METRIC", &Metric::ALL, Metric::name)?)
            }
            (b"m", Some(graph)) => graph.links = integer(attributes, "M", 2..=MAX_LINKS)?,
            (b"graph_max_degree", Some(graph)) => {
                graph.links = integer(attributes, "GRAPH_MAX_DEGREE", 4..=2 * MAX_LINKS)? / 2;
            }
            (b"ef_construction" | b"construction_window_size", Some(graph)) => {
                graph.ef_construction = integer(attributes, "EF_CONSTRUCTION", 1..=MAX_CANDIDATES)?;
            }
            (b"ef_runtime" | b"search_window_size", Some(graph)) => {
                graph.ef_runtime = integer(attributes, "EF_RUNTIME", 1..=MAX_CANDIDATES)?;
            }
            (b"epsilon", Some(graph)) => graph.epsilon = fraction(attributes, "EPSILON", 1e9)?,
            _ if VECTOR_HINTS.iter().any(|hint| is(attribute, hint)) => {
                _ = value(attributes, &CmdError::excerpt(attribute))?
            }
            _ => {
                return Err(CmdError::new(format!(
                    "ERR {algorithm} has no attribute `{}`",
                    CmdError::excerpt(attribute)
                )));
            }
        }
    }

    let missing = |name: &str| CmdError::new(format!("Missing mandatory parameter: a vector field needs {name}"));
    Ok(VectorSpec {
        element: element.ok_or_else(|| missing("TYPE"))?,
        dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
        metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
        graph,
    })
}
