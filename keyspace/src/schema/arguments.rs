//! Turns a definition back into arguments. They are its stored form, and what links and the change log send.

use super::{Definition, Field, FieldKind, InitialScan, VectorSpec};
use crate::base::args::Args;
use crate::base::number::format_double;
use crate::base::resp::{put_command, read_command};

/// The form of FT.CREATE that Redis sends to its replicas. It does nothing if the index exists.
const CREATE: &[u8] = b"FT._CREATEIFNX";
/// With a revision, it precedes the command in the stored form of an index that has skipped its initial scan. A
/// revision means nothing in another tenant, so no command can state one.
const SKIPPED_AT: &[u8] = b"SKIPPEDAT";

/// The arguments of a command that is being built.
#[derive(Default)]
struct Line(Vec<Vec<u8>>);

impl Line {
    fn push(&mut self, argument: impl AsRef<[u8]>) {
        self.0.push(argument.as_ref().to_vec());
    }

    fn option(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.push(name);
        self.push(value);
    }

    fn flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.push(name);
        }
    }

    fn list(&mut self, name: &str, values: &[Vec<u8>]) {
        self.option(name, values.len().to_string());
        self.0.extend_from_slice(values);
    }

    fn field(&mut self, field: &Field) {
        self.push(&field.path);
        self.option("AS", &field.name);
        self.push(field.kind.name());

        match &field.kind {
            FieldKind::Text { weight, has_stems } => {
                self.option("WEIGHT", format_double(*weight));
                self.flag("NOSTEM", !has_stems);
            }
            FieldKind::Tag { separator, is_case_sensitive } => {
                if let Some(separator) = separator {
                    self.option("SEPARATOR", [*separator]);
                }
                self.flag("CASESENSITIVE", *is_case_sensitive);
            }
            FieldKind::Numeric | FieldKind::Geo => {}
            FieldKind::Vector(spec) => self.vector(spec),
        }

        // Redis accepts only this order.
        self.flag("WITHSUFFIXTRIE", field.has_suffix_hint);
        self.flag("INDEXEMPTY", field.indexes_empty);
        self.flag("INDEXMISSING", field.indexes_missing);
        self.flag("SORTABLE", field.is_sortable);
        self.flag("UNF", field.sorts_by_case);
        self.flag("NOINDEX", !field.is_indexed);
    }

    fn vector(&mut self, spec: &VectorSpec) {
        let mut attributes = Line::default();
        attributes.option("TYPE", spec.element.name());
        attributes.option("DIM", spec.dimensions.to_string());
        attributes.option("DISTANCE_METRIC", spec.metric.name());
        if let Some(graph) = spec.graph {
            attributes.option("M", graph.links.to_string());
            attributes.option("EF_CONSTRUCTION", graph.ef_construction.to_string());
            attributes.option("EF_RUNTIME", graph.ef_runtime.to_string());
            attributes.option("EPSILON", format_double(graph.epsilon));
        }
        self.list(if spec.graph.is_some() { "HNSW" } else { "FLAT" }, &attributes.0);
    }
}

impl Definition {
    /// The command that creates the index unless it exists.
    fn command(&self) -> Vec<Vec<u8>> {
        let mut line = Line::default();
        if let InitialScan::SkippedAt(revision) = self.initial_scan {
            line.push(SKIPPED_AT);
            line.push(revision.to_string());
        }
        line.push(CREATE);
        line.push(&self.name);
        line.option("ON", self.source.name());
        line.list("PREFIX", &self.prefixes);
        if let Some(filter) = &self.filter {
            line.option("FILTER", filter);
        }
        if !self.stores_positions {
            line.push("NOOFFSETS");
        }
        line.option("LANGUAGE", self.language);
        line.option("SCORE", format_double(self.score));
        if let Some(stopwords) = &self.stopwords {
            line.list("STOPWORDS", stopwords);
        }

        line.push("SCHEMA");
        for field in &self.fields {
            line.field(field);
        }
        line.0
    }

    /// The stored form, in RESP. With a full initial scan, it is the command that creates the index unless it exists.
    pub fn encode(&self) -> Vec<u8> {
        let command = self.command();
        let arguments: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let mut bytes = Vec::new();
        put_command(&mut bytes, &arguments);
        bytes
    }

    /// The inverse of [`Definition::encode`]. `None` for any other bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut arguments = Vec::new();
        read_command(bytes, &mut arguments).ok()?;
        let (initial_scan, command) = match &arguments[..] {
            [SKIPPED_AT, revision, command @ ..] => {
                (InitialScan::SkippedAt(str::from_utf8(revision).ok()?.parse().ok()?), command)
            }
            command => (InitialScan::Full, command),
        };
        let definition = Self::parse(&mut Args::new(command, 1)).ok()?;
        Some(Self { initial_scan, ..definition })
    }
}
