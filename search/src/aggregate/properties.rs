//! Checks the names that the steps use, and finds the fields of the schema that they need without a `LOAD`.

use std::collections::BTreeSet;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, Source};

use super::{Grouping, Step};

/// The names that rows have before the first step.
pub(crate) struct Loaded<'a> {
    pub(crate) names: BTreeSet<&'a [u8]>,
    /// `LOAD *`
    pub(crate) has_all: bool,
}

/// The name of a document's key in a row.
pub(crate) const KEY: &[u8] = b"__key";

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
            if known.contains(name) {
                continue;
            }
            // As in Redis, an expression reads only sortable fields of its own accord.
            let field = definition.position_of(name).map(|at| &definition.fields[at]);
            let is_in_schema = field.is_some_and(|field| field.is_sortable || !step.concerns_single_rows());
            let is_in_hash = loaded.has_all && definition.source == Source::Hash;
            if !(has_documents && (is_in_schema || is_in_hash || name == KEY)) {
                let place = if step.concerns_single_rows() { "pipeline" } else { "schema" };
                return Err(CmdError::new(format!("Property `{}` not loaded nor in {place}", CmdError::excerpt(name))));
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

fn names_in(step: &Step) -> Vec<&[u8]> {
    match step {
        Step::Apply { expression, .. } | Step::Filter(expression) => {
            let mut names = Vec::new();
            expression.collect_properties(&mut names);
            names
        }
        Step::Group(Grouping { keys, reducers }) => {
            keys.iter().map(Vec::as_slice).chain(reducers.iter().flat_map(|reducer| reducer.properties())).collect()
        }
        Step::Arrange(arrangement) => arrangement.keys.iter().map(|(name, _)| &name[..]).collect(),
    }
}
