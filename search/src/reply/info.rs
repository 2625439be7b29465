//! The reply of FT.INFO. Libraries read it by position, so it has every field of Redis 8 in its place, and Quorate's
//! own fields at the end. The figures of structures that only RediSearch has are 0.

use quorate_keyspace::ReplyBuf;
use quorate_keyspace::schema::{Definition, Field, FieldKind};

use super::part::{Part, text};
use crate::index::status::IndexStatus;

const MEGABYTE: f64 = (1 << 20) as f64;
const GC_FIGURES: [&str; 7] = [
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];

fn count(count: usize) -> Part {
    Part::Count(count as u64)
}

fn texts(texts: &[Vec<u8>]) -> Part {
    Part::List(texts.iter().map(text).collect())
}

/// A map of figures that Quorate does not have.
fn zeros(names: &[&'static str], zero: fn() -> Part) -> Part {
    Part::Map(names.iter().map(|name| (*name, zero())).collect())
}

fn ratio(dividend: u64, divisor: u64) -> Part {
    Part::Number(if divisor == 0 { 0.0 } else { dividend as f64 / divisor as f64 })
}

pub(super) fn write(definition: &Definition, status: &IndexStatus, out: &mut ReplyBuf) {
    let megabytes = |bytes: u64| Part::Number(bytes as f64 / MEGABYTE);
    let inverted_bytes = status.bytes.saturating_sub(status.vector_bytes);
    let no_number = || Part::Number(0.0);
    let no_count = || Part::Count(0);

    let mut parts = vec![
        ("index_name", text(&definition.name)),
        ("index_options", Part::List(Vec::from_iter((!definition.stores_positions).then(|| text("NOOFFSETS"))))),
        ("index_definition", rule(definition)),
        ("attributes", Part::List(definition.fields.iter().map(field).collect())),
        ("num_docs", Part::Count(status.documents)),
        ("max_doc_id", Part::Count(status.documents + status.failed_documents)),
        ("num_terms", Part::Count(status.words)),
        ("num_records", Part::Count(status.records)),
        ("inverted_sz_mb", megabytes(inverted_bytes)),
        ("vector_index_sz_mb", megabytes(status.vector_bytes)),
        ("total_inverted_index_blocks", no_count()),
        ("offset_vectors_sz_mb", no_number()),
        ("doc_table_size_mb", no_number()),
        ("sortable_values_size_mb", no_number()),
        ("key_table_size_mb", no_number()),
        ("tag_overhead_sz_mb", no_number()),
        ("text_overhead_sz_mb", no_number()),
        ("total_index_memory_sz_mb", megabytes(status.bytes)),
        ("geoshapes_sz_mb", no_number()),
        ("records_per_doc_avg", ratio(status.records, status.documents)),
        ("bytes_per_record_avg", ratio(inverted_bytes, status.records)),
        ("offsets_per_term_avg", no_number()),
        ("offset_bits_per_record_avg", no_number()),
        ("hash_indexing_failures", Part::Count(status.failed_documents)),
        ("total_indexing_time", no_number()),
        ("indexing", Part::Count((status.pending_buckets > 0).into())),
        ("percent_indexed", Part::Number(status.progress())),
        ("number_of_uses", no_count()),
        ("cleaning", no_count()),
        ("gc_stats", zeros(&GC_FIGURES, no_number)),
        ("cursor_stats", zeros(&["global_idle", "global_total", "index_capacity", "index_total"], no_count)),
    ];
    parts.extend(definition.stopwords.as_deref().map(|words| ("stopwords_list", texts(words))));

    let names = |field: &Field| Part::Map(vec![("identifier", text(&field.path)), ("attribute", text(&field.name))]);
    parts.extend([
        ("dialect_stats", zeros(&["dialect_1", "dialect_2", "dialect_3", "dialect_4"], no_count)),
        ("Index Errors", errors(status)),
        ("field statistics", Part::List(definition.fields.iter().map(names).collect())),
        ("lag_ms", Part::Count(status.lag_ms)),
        ("unlinked_vectors", Part::Count(status.unlinked_vectors)),
    ]);
    Part::Map(parts).write(out);
}

/// Which keys the index covers, and its defaults.
fn rule(definition: &Definition) -> Part {
    let mut pairs = vec![("key_type", text(definition.source.name())), ("prefixes", texts(&definition.prefixes))];
    pairs.extend(definition.filter.as_ref().map(|filter| ("filter", text(filter))));
    if definition.language != "english" {
        pairs.push(("default_language", text(definition.language)));
    }
    pairs.push(("default_score", Part::Number(definition.score)));
    pairs.push(("indexes_all", text("false")));
    Part::Map(pairs)
}

fn errors(status: &IndexStatus) -> Part {
    let (failed_key, failure) = status.failure.clone().unwrap_or_else(|| (b"N/A".to_vec(), "N/A".to_owned()));
    Part::Map(vec![
        ("indexing failures", Part::Count(status.failed_documents)),
        ("last indexing error", text(failure)),
        ("last indexing error key", text(failed_key)),
        // In Redis, the other value reports an index that stays incomplete.
        ("background indexing status", text("OK")),
    ])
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
