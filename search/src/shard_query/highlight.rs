//! Applies `HIGHLIGHT` and `SUMMARIZE` to the rows of one shard.

use std::collections::BTreeMap;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::{Definition, Field, FieldKind, Source};

use crate::budget::Budget;
use crate::highlight::Style;
use crate::query::marks::Marker;
use crate::request::{Returned, Search};
use crate::row::Row;
use crate::value::Value;

/// The text fields that a search changes, by their names in its rows.
pub(super) struct Styles<'a>(BTreeMap<&'a [u8], (&'a Field, Style<'a>)>);

impl<'a> Styles<'a> {
    pub(super) fn new(search: &'a Search, definition: &'a Definition, budget: &Budget<'_>) -> Result<Self, CmdError> {
        let highlighting = &search.highlighting;
        let mut styles = BTreeMap::new();
        if highlighting.is_empty() {
            return Ok(Self(styles));
        }
        if definition.source == Source::Json {
            return Err(CmdError::fixed("HIGHLIGHT/SUMMARIZE is not supported with JSON indexes"));
        }

        // Each column with the field that it shows.
        let field_of = |source: &[u8]| {
            let by_name = definition.position_of(source).map(|at| &definition.fields[at]);
            by_name.or_else(|| definition.fields.iter().find(|field| field.path == source))
        };
        let columns: Vec<(&[u8], &Field)> = match &search.returned {
            Returned::Nothing => Vec::new(),
            Returned::All => definition.fields.iter().map(|field| (&field.path[..], field)).collect(),
            Returned::These(list) => {
                list.iter().filter_map(|own| Some((&own.name[..], field_of(&own.source)?))).collect()
            }
        };

        for name in highlighting.named_fields() {
            budget.spend(columns.len() + definition.fields.len())?;
            if field_of(name).is_none() && columns.iter().all(|(own, _)| own != name) {
                return Err(CmdError::new(format!("No such property `{}`", CmdError::excerpt(name))));
            }
        }

        for (name, field) in columns.into_iter().filter(|(_, field)| matches!(field.kind, FieldKind::Text { .. })) {
            budget.spend(highlighting.named_fields().count())?;
            styles.extend(highlighting.style_of(&[name, &field.name]).map(|style| (name, (field, style))));
        }
        Ok(Self(styles))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Changes the row of the document with this number.
    pub(super) fn apply(
        &self,
        marker: &Marker<'_>,
        number: u32,
        row: &mut Row,
        budget: &Budget<'_>,
    ) -> Result<(), CmdError> {
        for (name, value) in &mut row.fields {
            if let Some((field, style)) = self.0.get(&name[..])
                && let Value::Text(text) = value
            {
                let has_stems = matches!(field.kind, FieldKind::Text { has_stems: true, .. });
                let marks = if field.is_indexed { marker.marks(number, text, has_stems)? } else { Vec::new() };
                *text = style.apply(text, &marks, budget)?;
            }
        }
        Ok(())
    }
}
