//! Fuses the rows that the shards have found for both searches of FT.HYBRID (`shard_query/hybrid.rs`).

use std::collections::BTreeMap;

use quorate_keyspace::CmdError;

use crate::budget::Budget;
use crate::request::{Fusion, Hybrid};
use crate::row::{Rank, Row, field_bytes};
use crate::value::Value;

/// One of the two searches.
#[derive(Clone, Copy)]
enum Side {
    Text,
    Vector,
}

/// What a document with this position and score in one search adds to its fused score.
fn contribution(fusion: Fusion, side: Side, position: usize, score: f64) -> f64 {
    match (fusion, side) {
        (Fusion::Ranks { constant }, _) => 1.0 / (constant + (position + 1) as f64),
        (Fusion::Linear { text_weight, .. }, Side::Text) => text_weight * score,
        (Fusion::Linear { vector_weight, .. }, Side::Vector) => vector_weight * score,
    }
}

/// One row for each document, with the best fused score first.
pub(super) fn fuse(hybrid: &Hybrid, rows: Vec<Row>, budget: &Budget<'_>) -> Result<Vec<Row>, CmdError> {
    let (mut of_text, mut of_vector): (Vec<Row>, Vec<Row>) =
        rows.into_iter().partition(|row| row.rank.sort_value.is_null());
    of_text.sort_by(|one, other| one.rank.in_search(&other.rank, None));
    of_text.truncate(hybrid.window);
    of_vector.sort_by(|one, other| one.rank.by_nearness(&other.rank));
    of_vector.truncate(hybrid.vectors.count);

    let mut by_key: BTreeMap<Vec<u8>, Row> = BTreeMap::new();
    let sides = [(Side::Text, of_text, &hybrid.text_score_name), (Side::Vector, of_vector, &hybrid.vectors.score_name)];
    for (side, rows, score_name) in sides {
        for (position, Row { rank, fields }) in rows.into_iter().enumerate() {
            let score = rank.sort_value.to_number().unwrap_or(rank.score);
            budget.reserve(size_of::<Row>() + rank.key.len())?;

            let unscored = Rank { revision: rank.revision, key: rank.key.clone(), ..Rank::default() };
            let row = by_key.entry(rank.key).or_insert(Row { rank: unscored, fields });
            row.rank.score += contribution(hybrid.fusion, side, position, score);
            set_score(row, score_name.as_slice(), score, budget)?;
        }
    }

    let mut fused: Vec<Row> = by_key.into_values().collect();
    fused.sort_by(|one, other| one.rank.in_search(&other.rank, None));
    for (position, row) in fused.iter_mut().enumerate() {
        set_score(row, &hybrid.fused_score_names, row.rank.score, budget)?;
        // Steps order equal rows by their revisions, and have to keep this order instead.
        row.rank.revision = position as u64;
    }
    budget.end_stage("Hybrid Merger", fused.len() as u64);
    Ok(fused)
}

fn set_score(row: &mut Row, names: &[Vec<u8>], score: f64, budget: &Budget<'_>) -> Result<(), CmdError> {
    for name in names {
        budget.reserve(field_bytes(name, &Value::Null))?;
        row.set(name, Value::Number(score));
    }
    Ok(())
}
