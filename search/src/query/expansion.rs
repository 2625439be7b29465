//! Finds the words or tags of an index that a pattern stands for.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_keyspace::CmdError;

use super::pattern::Pattern;
use crate::budget::Budget;
use crate::index::Index;
use crate::index::postings::Postings;

/// Maximum number of words or tags of a field that one pattern can stand for. Redis silently omits all but 200.
const MAX_EXPANSIONS: usize = 100_000;

/// The entries whose keys a pattern accepts, in their order.
pub(super) fn entries<'a, T>(
    map: &'a BTreeMap<Box<[u8]>, T>,
    pattern: &Pattern,
    budget: &Budget<'_>,
) -> Result<Vec<(&'a [u8], &'a T)>, CmdError> {
    let start = pattern.start();
    budget.spend(1)?;
    if matches!(pattern, Pattern::Exact(_)) {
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

/// The documents of a word in one field.
pub(super) struct Occurrences<'a> {
    /// What counts as one term in a score: the word, or nothing for all forms of a stem.
    pub(super) term: &'a [u8],
    pub(super) field: usize,
    /// The number of the word in its field.
    pub(super) word: u32,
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
        let Some(text) = index.fields[field].text() else { continue };
        let occurrences = |term: &'a [u8], word: u32| Occurrences { term, field, word, postings: text.postings(word) };

        if let Pattern::Forms(stem) = pattern {
            budget.spend(1)?;
            found.extend(text.forms_of(stem).iter().map(|word| occurrences(b"", *word)));
        } else {
            let entries = entries(text.words(), pattern, budget)?;
            found.extend(entries.into_iter().map(|(term, word)| occurrences(term, *word)));
        }
    }
    Ok(found)
}

/// The terms that a pattern finds in these fields, in their order, with their occurrences in all fields. As in Redis, a
/// score counts those too.
pub(super) fn terms<'a>(
    index: &'a Index,
    fields: &[usize],
    pattern: &Pattern,
    budget: &Budget<'_>,
) -> Result<Vec<Occurrences<'a>>, CmdError> {
    budget.spend(index.fields.len())?;
    let is_other = |at: &usize| index.fields[*at].text().is_some() && fields.binary_search(at).is_err();
    let other_fields: Vec<usize> = (0..index.fields.len()).filter(is_other).collect();

    let mut found = words(index, fields, pattern, budget)?;
    found.sort_by_key(|occurrences| occurrences.term);
    if other_fields.is_empty() {
        return Ok(found);
    }

    let mut elsewhere = Vec::new();
    for term in found.chunk_by(|one, other| one.term == other.term) {
        let exact = Pattern::Exact(term[0].term.to_vec());
        let pattern = if matches!(pattern, Pattern::Forms(_)) { pattern } else { &exact };
        elsewhere.extend(words(index, &other_fields, pattern, budget)?);
    }
    found.extend(elsewhere);
    found.sort_by_key(|occurrences| occurrences.term);
    Ok(found)
}
