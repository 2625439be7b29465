//! Checks the names that the steps use, and finds the fields of the schema that they need without a `LOAD`.

use std::collections::BTreeSet;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, Source};

use super::{Grouping, Step};
use crate::expression::{KEY, MATCHED_TERMS};

/// The names that rows have before the first step.
pub(crate) struct Loaded<'a> {
    pub(crate) names: BTreeSet<&'a [u8]>,
    /// `LOAD *`
    pub(crate) has_all: bool,
}

/// The name of a row's score.
pub(crate) const SCORE: &[u8] = b"__score";

/// The names that the steps use, but that neither `loaded` nor an earlier step provides.
pub(crate) fn implied<'a>(
    steps: &'a [Step],
    loaded: Loaded<'a>,
    definition: &Definition,
) -> Result<Vec<&'a [u8]>, CmdError> {
    let mut known = loaded.names;
    let mut implied = Vec::new();
    let mut has_documents = true;

    for step in steps {
        for name in names_in(step) {
            if known.contains(name) || name == MATCHED_TERMS && !has_documents {
                continue;
            }
            // As in Redis, an expression reads only sortable fields of its own accord.
            let field = definition.position_of(name).map(|at| &definition.fields[at]);
            let is_in_schema = field.is_some_and(|field| field.is_sortable || !step.concerns_single_rows());
            let is_in_hash = loaded.has_all && definition.source == Source::Hash;
            if !(has_documents && (is_in_schema || is_in_hash || name == KEY || name == MATCHED_TERMS)) {
                return Err(unknown_property(step, name));
            }
            known.insert(name);
            implied.push(name);
        }

        match step {
            Step::Apply { name, .. } => _ = known.insert(name),
            Step::Group(Grouping { keys, reducers }) => {
                known = keys.iter().chain(reducers.iter().map(|reducer| &reducer.name)).map(Vec::as_slice).collect();
                has_documents = false;
            }
            Step::Filter(_) | Step::Arrange(_) => {}
        }
    }
    Ok(implied)
}

/// The errors of Redis differ between the steps.
fn unknown_property(step: &Step, name: &[u8]) -> CmdError {
    let shown = CmdError::excerpt(name);
    CmdError::new(match step {
        Step::Apply { .. } | Step::Filter(_) => format!("Property `{shown}` not loaded nor in pipeline"),
        Step::Arrange(_) => format!("Property `{shown}` not loaded nor in schema"),
        Step::Group(grouping) if grouping.keys.iter().any(|key| key == name) => format!("No such property `{shown}`"),
        Step::Group(_) => format!("Property is not present in document or pipeline: `{shown}`"),
    })
}

fn names_in(step: &Step) -> Vec<&[u8]> {
    match step {
        Step::Apply { expression, .. } | Step::Filter(expression) => expression.properties(),
        Step::Group(Grouping { keys, reducers }) => {
            keys.iter().map(Vec::as_slice).chain(reducers.iter().flat_map(|reducer| reducer.properties())).collect()
        }
        Step::Arrange(arrangement) => arrangement.keys.iter().map(|(name, _)| &name[..]).collect(),
    }
}
