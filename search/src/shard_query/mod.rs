//! Runs a request in one shard.

mod aggregate;
mod highlight;
mod hybrid;
mod matches;
mod search;
mod selection;

use quorate_keyspace::acl::IndexUse;
use quorate_keyspace::schema::Definition;
use quorate_keyspace::{CmdError, View};
use xxhash_rust::xxh3::xxh3_64;

use self::selection::{Resolved, default_dialect};
use crate::answer::Answer;
use crate::budget::Budget;
use crate::index::Index;
use crate::index::field::Structure;
use crate::query::explain::explain;
use crate::request::{DialectNumber, Kind, Request};
use crate::row::{Rank, Row};

/// The number of keys that FT.DROPINDEX gets from a shard at once.
pub const KEYS_PER_BATCH: usize = 1000;

/// The index must equal the view.
pub(crate) fn answer(index: &Index, view: &View, request: &Request, budget: &Budget<'_>) -> Result<Answer, CmdError> {
    check_access(&index.definition, view, request)?;
    let buckets = view.layout().buckets;

    if request.is_profiled {
        budget.begin_profile();
    }
    let answer = match &request.kind {
        Kind::Search(search) => search::answer(index, view, search, budget)?,
        Kind::Aggregate(aggregation) => aggregate::answer(index, view, aggregation, budget)?,
        Kind::Hybrid(hybrid) => hybrid::answer(index, view, hybrid, budget)?,
        Kind::Explain(selection, _) => {
            let query = Resolved::new(selection, view).parse(index, budget)?;
            listing(std::iter::once(explain(&query, &index.definition, budget)?.as_bytes()), budget)?
        }
        Kind::Info { .. } => {
            Answer { definition: index.encoded.to_vec(), status: index.status(buckets), ..Answer::default() }
        }
        Kind::TagValues(field) => tag_values(index, field, budget)?,
        Kind::Keys => {
            let numbers = index.documents.live().iter().take(KEYS_PER_BATCH);
            listing(numbers.map(|number| &*index.documents.entry(number).key), budget)?
        }
    };
    Ok(Answer {
        buckets,
        rules_version: view.colocation().version(),
        definition_digest: digest(index, view, request),
        stages: budget.end_profile(),
        ..answer
    })
}

/// Differs between two shards whose answers do not fit together, because the definition or the default dialect has
/// changed between them.
fn digest(index: &Index, view: &View, request: &Request) -> u64 {
    let uses_default = request.kind.selection().is_some_and(|selection| selection.dialect.is_none());
    let dialect = if uses_default { default_dialect(view) } else { DialectNumber::FIRST };
    // The first dialect adds nothing, because members of feature level 7 know no other default.
    xxh3_64(&index.encoded) ^ u64::from(dialect.0 - DialectNumber::FIRST.0)
}

fn check_access(definition: &Definition, view: &View, request: &Request) -> Result<(), CmdError> {
    let Some(name) = request.user() else { return Ok(()) };
    let Some(user) = view.users().by_name.get(name) else {
        // The user `default` is stored only once it has been changed.
        return if name == b"default" { Ok(()) } else { Err(CmdError::fixed("NOPERM the user has been deleted")) };
    };

    let usage = if matches!(request.kind, Kind::Keys) { IndexUse::Change } else { IndexUse::Query };
    // Rules name only a command, or a command with its first argument.
    let call = [&request.arguments()[0][..], request.index()];
    user.definition.check_index_use(&call, usage, &definition.prefixes)
}

fn tag_values(index: &Index, field: &[u8], budget: &Budget<'_>) -> Result<Answer, CmdError> {
    let position = index.definition.position_of(field).ok_or(CmdError::fixed("No such field"))?;
    let Structure::Tags(tags) = &index.fields[position].structure else {
        return Err(CmdError::fixed("Not a tag field"));
    };

    let live = tags.tags().iter().filter(|(_, tagged)| tagged.has_any_of(index.documents.live()));
    listing(live.map(|(tag, _)| &**tag), budget)
}

/// An answer whose rows have only these keys.
fn listing<'a>(keys: impl Iterator<Item = &'a [u8]>, budget: &Budget<'_>) -> Result<Answer, CmdError> {
    let mut rows = Vec::new();
    for key in keys {
        let row = Row { rank: Rank { key: key.to_vec(), ..Rank::default() }, fields: Vec::new() };
        budget.reserve(row.bytes())?;
        rows.push(row);
    }
    Ok(Answer { rows, ..Answer::default() })
}
