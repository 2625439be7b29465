//! Prepares a selection for one shard: it chooses the dialect, parses the query, and applies the restrictions.

use std::borrow::Cow;

use quorate_keyspace::settings::SEARCH_DEFAULT_DIALECT;
use quorate_keyspace::{CmdError, View};
use roaring::RoaringBitmap;

use crate::budget::Budget;
use crate::index::Index;
use crate::index::field::Structure;
use crate::query::tree::Query;
use crate::query::{self, Dialect, QueryText};
use crate::request::{DialectNumber, Restriction, Selection};

/// The dialect of the queries that name none.
pub(super) fn default_dialect(view: &View) -> DialectNumber {
    view.get_setting(SEARCH_DEFAULT_DIALECT).and_then(DialectNumber::new).unwrap_or(DialectNumber::FIRST)
}

/// A selection in the dialect that applies to it.
#[derive(Clone, Copy)]
pub(super) struct Resolved<'a> {
    pub(super) selection: &'a Selection,
    pub(super) dialect: DialectNumber,
}

impl<'a> Resolved<'a> {
    pub(super) fn new(selection: &'a Selection, view: &View) -> Self {
        Self { selection, dialect: selection.dialect.unwrap_or_else(|| default_dialect(view)) }
    }

    pub(super) fn parse(self, index: &Index, budget: &Budget<'_>) -> Result<Query, CmdError> {
        let language = index.definition.language;
        if self.selection.language.as_ref().is_some_and(|own| own != language.as_bytes()) {
            return Err(CmdError::new(format!(
                "ERR a LANGUAGE other than that of the index ({language}) is not supported"
            )));
        }

        let text = self.text(budget)?;
        let query = query::parse(&text, &index.definition, &index.language, budget)?;
        budget.end_stage("Parser", 0);
        Ok(query)
    }

    fn text(self, budget: &Budget<'_>) -> Result<Cow<'a, QueryText>, CmdError> {
        let text = &self.selection.query;
        let dialect = self.dialect.grammar();
        if text.dialect == dialect {
            return Ok(Cow::Borrowed(text));
        }

        budget.reserve(text.text.len() + text.parameters.values().map(Vec::len).sum::<usize>())?;
        Ok(Cow::Owned(QueryText { dialect, ..text.clone() }))
    }

    /// The documents that satisfy all restrictions.
    pub(super) fn candidates<'i>(
        self,
        index: &'i Index,
        budget: &Budget<'_>,
    ) -> Result<Cow<'i, RoaringBitmap>, CmdError> {
        let mut candidates = Cow::Borrowed(index.documents.live());
        for restriction in &self.selection.restrictions {
            candidates = Cow::Owned(self.restrict(index, restriction, &candidates, budget)?);
        }
        Ok(candidates)
    }

    fn restrict(
        self,
        index: &Index,
        restriction: &Restriction,
        within: &RoaringBitmap,
        budget: &Budget<'_>,
    ) -> Result<RoaringBitmap, CmdError> {
        let structure = |name: &[u8]| index.definition.position_of(name).map(|at| &index.fields[at].structure);

        match restriction {
            Restriction::Keys(keys) => {
                budget.spend(keys.len())?;
                Ok(keys.iter().filter_map(|key| index.documents.number_of(key)).collect::<RoaringBitmap>() & within)
            }
            Restriction::Numbers(name, range) => match structure(name) {
                Some(Structure::Numbers(numbers)) => numbers.find(*range, within, budget),
                other => self.unusable_field(name, other, "numeric"),
            },
            Restriction::Places(name, circle) => match structure(name) {
                Some(Structure::Places(places)) => places.find(*circle, within, budget),
                other => self.unusable_field(name, other, "geo"),
            },
        }
    }

    /// As in a query, such a field matches nothing in dialect 1, and is an error in the others.
    fn unusable_field(self, name: &[u8], found: Option<&Structure>, kind: &str) -> Result<RoaringBitmap, CmdError> {
        let name = CmdError::excerpt(name);
        match found {
            _ if self.dialect.grammar() == Dialect::One => Ok(RoaringBitmap::new()),
            Some(_) => Err(CmdError::new(format!("Field is not a {kind} field, field: {name}"))),
            None => Err(CmdError::new(format!("Unknown Field '{name}'"))),
        }
    }
}
