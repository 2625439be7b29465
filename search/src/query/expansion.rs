//! Finds the words or tags of an index that a pattern stands for.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_keyspace::CmdError;

use super::tree::Pattern;
use crate::budget::Budget;
use crate::index::Index;
use crate::index::field::Structure;
use crate::index::text::Postings;

/// Maximum number of words or tags of a field that one pattern can stand for. Redis silently omits all but 200.
const MAX_EXPANSIONS: usize = 100_000;

/// The entries whose keys a pattern accepts, without regard to stems.
pub(super) fn entries<'a, T>(
    map: &'a BTreeMap<Box<[u8]>, T>,
    pattern: &Pattern,
    budget: &Budget<'_>,
) -> Result<Vec<(&'a [u8], &'a T)>, CmdError> {
    let start = pattern.start();
    budget.spend(1)?;
    if matches!(pattern, Pattern::Exact(_) | Pattern::Stemmed { .. }) {
        return Ok(map.get_key_value(start).map(|(key, value)| (&**key, value)).into_iter().collect());
    }

    let mut found = Vec::new();
    let candidates = map.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
    for (key, value) in candidates.take_while(|(key, _)| key.starts_with(start)) {
        if pattern.accepts(key, budget)? {
            found.push((&**key, value));
        }
        if found.len() > MAX_EXPANSIONS {
            return Err(CmdError::new(format!(
                "ERR a prefix or pattern of the query matches more than {MAX_EXPANSIONS} words or tags; make it more specific"
            )));
        }
    }
    Ok(found)
}

/// What counts as one term in a score.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Term<'a> {
    Word(&'a [u8]),
    /// The other words with the stem of the query's word.
    Stem,
}

/// The documents of a word in one field.
pub(super) struct Occurrences<'a> {
    pub(super) term: Term<'a>,
    pub(super) field: usize,
    pub(super) postings: &'a Postings,
}

/// The words of these fields that a pattern finds.
pub(super) fn words<'a>(
    index: &'a Index,
    fields: &[usize],
    pattern: &Pattern,
    budget: &Budget<'_>,
) -> Result<Vec<Occurrences<'a>>, CmdError> {
    let mut found = Vec::new();
    for &field in fields {
        let Structure::Text(text) = &index.fields[field].structure else { continue };
        for (word, postings) in entries(text.words(), pattern, budget)? {
            found.push(Occurrences { term: Term::Word(word), field, postings });
        }

        if let Pattern::Stemmed { word, stem } = pattern
            && index.has_stems(field)
        {
            // A form that is the word itself counts again, so that exact matches score higher.
            let forms = text.forms_of(stem).iter().map(|form| &**form).chain((stem != word).then_some(&stem[..]));
            let postings = forms.filter_map(|form| text.words().get(form));
            found.extend(postings.map(|postings| Occurrences { term: Term::Stem, field, postings }));
        }
    }
    Ok(found)
}
