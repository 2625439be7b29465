//! FT.SEARCH in one shard: its best `offset + count` documents.

use quorate_keyspace::{CmdError, View};

use super::highlight::Styles;
use super::matches::{Column, Matches, Origin, RowMemory, Scoring};
use crate::answer::Answer;
use crate::budget::Budget;
use crate::index::Index;
use crate::index::field::sort_text;
use crate::request::{Returned, Search};
use crate::row::{Best, Rank};
use crate::value::Value;

/// A document with its number.
type Ranked<'a> = (Rank<&'a [u8]>, u32);

pub(super) fn answer(index: &Index, view: &View, search: &Search, budget: &Budget<'_>) -> Result<Answer, CmdError> {
    let needs_scores = search.count > 0 && (search.has_scores || search.sort.is_none());
    let scoring = if needs_scores { Scoring::Needed } else { Scoring::Skipped };
    let matches = Matches::find(index, view, &search.selection, scoring, budget)?;

    let nearest_count = matches.open_nearest_count();
    let best = best_documents(&matches, search, nearest_count.unwrap_or(search.end()), budget)?;
    budget.end_stage("Sorter", best.len() as u64);
    // The rows before the offset need no content, unless those of other shards can come before them.
    let first_shown = if matches.is_whole() { search.offset } else { 0 };

    let styles = Styles::new(search, &index.definition, budget)?;
    let shown = best.iter().skip(first_shown).map(|(_, number)| *number);
    let marker = (!styles.is_empty()).then(|| matches.marker(&shown.collect())).transpose()?;

    let columns = columns(&matches, search);
    let mut memory = RowMemory::new(budget);
    let mut rows = Vec::new();
    for (position, (rank, number)) in best.into_iter().enumerate() {
        let mut row = memory.begin_row(rank);
        if position >= first_shown && search.count > 0 {
            for column in &columns {
                if let Some(value) = matches.value(number, &column.origin)?.filter(|_| row.get(column.name).is_none()) {
                    memory.push(&mut row, column.name, value)?;
                }
            }
            if matches!(search.returned, Returned::All) {
                matches.add_content(number, &mut row, &mut memory)?;
            }
            if let Some(marker) = &marker {
                styles.apply(marker, number, &mut row, budget)?;
            }
        }
        budget.reserve(row.bytes())?;
        rows.push(row);
    }
    budget.end_stage("Loader", rows.len() as u64);
    Ok(Answer { total: matches.documents.len(), nearest_count, rows, ..Answer::default() })
}

fn best_documents<'a>(
    matches: &Matches<'a>,
    search: &Search,
    count: usize,
    budget: &Budget<'_>,
) -> Result<Vec<Ranked<'a>>, CmdError> {
    let sort = search.sort.as_ref().map(|(name, _)| (name, matches.origin_of(name)));
    if let Some((name, Origin::Content(_, None))) = sort {
        return Err(CmdError::new(format!("Property `{}` not loaded nor in schema", CmdError::excerpt(name))));
    }
    if count == 0 {
        return Ok(Vec::new());
    }

    let direction = search.direction();
    let mut best =
        Best::new(count, budget, |one: &Ranked<'_>, other: &Ranked<'_>| one.0.in_search(&other.0, direction));
    for number in &matches.documents {
        let value = match &sort {
            Some((_, origin)) => sort_value(matches, number, origin)?,
            None => Value::Null,
        };
        let bytes = size_of::<Ranked<'_>>() + value.bytes();
        best.add((matches.rank(number, value), number), bytes)?;
    }
    Ok(best.into_sorted())
}

fn sort_value(matches: &Matches<'_>, number: u32, origin: &Origin<'_>) -> Result<Value, CmdError> {
    let Origin::Content(_, Some(position)) = origin else {
        return Ok(matches.value(number, origin)?.unwrap_or(Value::Null));
    };
    if let Some(value) = matches.number_of(number, origin) {
        return Ok(Value::Number(value));
    }
    if let Some(text) = matches.index.fields[*position].sort_text_of(number) {
        return Ok(Value::Text(text.to_vec()));
    }

    let definition = &matches.index.definition;
    Ok(match matches.value(number, origin)? {
        Some(Value::Text(text)) => Value::Text(sort_text(&definition.fields[*position], definition.source, &text)),
        other => other.unwrap_or(Value::Null),
    })
}

/// The named fields of each row. Without RETURN, Redis puts the distances and the SORTBY field before the content.
fn columns<'a>(matches: &'a Matches<'_>, search: &'a Search) -> Vec<Column<'a>> {
    let column = |source: &[u8], name: &'a [u8]| Column { name, origin: matches.loaded_origin_of(source) };
    match &search.returned {
        Returned::Nothing => Vec::new(),
        Returned::These(projections) => projections.iter().map(|field| column(&field.source, &field.name)).collect(),
        Returned::All => {
            let sorted = search.sort.as_ref().map(|(name, _)| Column { name, origin: matches.implied_origin_of(name) });
            matches.distance_columns().into_iter().chain(sorted).collect()
        }
    }
}
