//! The reply of FT.INFO. Libraries read parts of it by position.

use quorate_keyspace::schema::{Definition, Field, FieldKind};
use quorate_keyspace::{Proto, ReplyBuf};

use crate::index::status::IndexStatus;

const MEGABYTE: f64 = (1 << 20) as f64;

/// A part of the reply.
enum Part {
    Text(Vec<u8>),
    Count(u64),
    Number(f64),
    List(Vec<Part>),
    Map(Vec<(&'static str, Part)>),
    /// A field of the schema: its attributes with values, and those without.
    Field(Vec<(&'static str, Part)>, Vec<&'static str>),
}

fn text(text: impl AsRef<[u8]>) -> Part {
    Part::Text(text.as_ref().to_vec())
}

fn count(count: usize) -> Part {
    Part::Count(count as u64)
}

fn texts(texts: &[Vec<u8>]) -> Part {
    Part::List(texts.iter().map(text).collect())
}

pub(super) fn write(definition: &Definition, status: &IndexStatus, out: &mut ReplyBuf) {
    let mut source = vec![("key_type", text(definition.source.name())), ("prefixes", texts(&definition.prefixes))];
    if definition.language != "english" {
        source.push(("default_language", text(definition.language)));
    }
    source.push(("default_score", Part::Number(definition.score)));

    let megabytes = |bytes: u64| Part::Number(bytes as f64 / MEGABYTE);
    let (failed_key, failure) = status.failure.clone().unwrap_or_else(|| (b"N/A".to_vec(), "N/A".to_owned()));
    let errors = vec![
        ("indexing failures", Part::Count(status.failed_documents)),
        ("last indexing error", text(failure)),
        ("last indexing error key", text(failed_key)),
    ];

    let mut parts = vec![
        ("index_name", text(&definition.name)),
        ("index_options", Part::List(Vec::new())),
        ("index_definition", Part::Map(source)),
        ("attributes", Part::List(definition.fields.iter().map(field).collect())),
        ("num_docs", Part::Count(status.documents)),
        ("max_doc_id", Part::Count(status.documents + status.failed_documents)),
        ("num_terms", Part::Count(status.words)),
        ("num_records", Part::Count(status.records)),
        ("inverted_sz_mb", megabytes(status.bytes.saturating_sub(status.vector_bytes))),
        ("vector_index_sz_mb", megabytes(status.vector_bytes)),
        ("total_index_memory_sz_mb", megabytes(status.bytes)),
        ("hash_indexing_failures", Part::Count(status.failed_documents)),
        ("indexing", Part::Count((status.pending_buckets > 0).into())),
        ("percent_indexed", Part::Number(status.progress())),
        ("lag_ms", Part::Count(status.lag_ms)),
        ("unlinked_vectors", Part::Count(status.unlinked_vectors)),
    ];
    parts.extend(definition.stopwords.as_deref().map(|words| ("stopwords_list", texts(words))));
    parts.push(("Index Errors", Part::Map(errors)));
    Part::Map(parts).write(out);
}

fn field(field: &Field) -> Part {
    let mut pairs =
        vec![("identifier", text(&field.path)), ("attribute", text(&field.name)), ("type", text(field.kind.name()))];
    match &field.kind {
        FieldKind::Text { weight, .. } => pairs.push(("WEIGHT", Part::Number(*weight))),
        FieldKind::Tag { separator, .. } => pairs.push(("SEPARATOR", text(separator.as_slice()))),
        FieldKind::Numeric | FieldKind::Geo => {}
        FieldKind::Vector(spec) => {
            pairs.push(("algorithm", text(if spec.graph.is_some() { "HNSW" } else { "FLAT" })));
            pairs.push(("data_type", text(spec.element.name())));
            pairs.push(("dim", count(spec.dimensions)));
            pairs.push(("distance_metric", text(spec.metric.name())));
            if let Some(graph) = spec.graph {
                pairs.push(("M", count(graph.links)));
                pairs.push(("ef_construction", count(graph.ef_construction)));
            }
        }
    }

    let flags = [
        ("CASESENSITIVE", matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. })),
        ("SORTABLE", field.is_sortable),
        ("UNF", field.sorts_by_case),
        ("NOSTEM", matches!(field.kind, FieldKind::Text { has_stems: false, .. })),
        ("NOINDEX", !field.is_indexed),
        ("WITHSUFFIXTRIE", field.has_suffix_hint),
        ("INDEXEMPTY", field.indexes_empty),
        ("INDEXMISSING", field.indexes_missing),
    ];
    Part::Field(pairs, flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect())
}

impl Part {
    fn write(self, out: &mut ReplyBuf) {
        match self {
            Self::Text(text) => out.bulk(&text),
            Self::Count(count) => out.int(count as i64),
            Self::Number(number) => out.double(number),
            Self::List(parts) => {
                out.array(parts.len());
                parts.into_iter().for_each(|part| part.write(out));
            }
            Self::Map(pairs) => {
                out.map(pairs.len());
                for (name, part) in pairs {
                    out.simple(name);
                    part.write(out);
                }
            }
            Self::Field(mut pairs, flags) if out.proto() == Proto::Resp3 => {
                pairs.push(("flags", Self::List(flags.into_iter().map(text).collect())));
                Self::Map(pairs).write(out);
            }
            Self::Field(pairs, flags) => {
                let flat = pairs.into_iter().flat_map(|(name, part)| [text(name), part]);
                Self::List(flat.chain(flags.into_iter().map(text)).collect()).write(out);
            }
        }
    }
}
