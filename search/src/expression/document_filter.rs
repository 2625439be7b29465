//! The FILTER of a definition, which decides whether the index covers a document.

use std::cell::Cell;
use std::collections::BTreeSet;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::Definition;

use super::{Evaluator, Expression, KEY, MissingOperand, parse};
use crate::budget::{Budget, CHECK_EVERY, Limits};
use crate::content::{Content, Selector};
use crate::value::Value;

/// The limits for one document: how often its budget may ask, and the memory of the values that the filter reads.
const MAX_CHECKS: usize = 256;
const MAX_BYTES: usize = 64 << 20;
const TOO_COSTLY: CmdError = CmdError::fixed("ERR the FILTER needs too much work");

pub(crate) struct DocumentFilter {
    expression: Expression,
    /// The properties that it reads.
    selectors: Vec<(Vec<u8>, Selector)>,
}

pub(crate) struct Verdict {
    pub(crate) is_accepted: bool,
    /// In the units of a budget.
    pub(crate) work: usize,
}

impl DocumentFilter {
    /// `None` if the definition has no FILTER.
    pub(crate) fn of(definition: &Definition) -> Option<Self> {
        // The keyspace stores only a filter that it has parsed.
        let expression = parse(definition.filter.as_ref()?).ok()?;

        let selector = |name: &[u8]| {
            let path = definition.position_of(name).map_or(name, |at| &definition.fields[at].path);
            (name.to_vec(), Selector::new(definition.source, path))
        };
        let selectors = BTreeSet::from_iter(expression.properties()).into_iter().map(selector).collect();
        Some(Self { expression, selectors })
    }

    /// As in Redis, an error in the expression excludes the document.
    pub(crate) fn judge(&self, key: &[u8], content: &Content<'_>) -> Verdict {
        let limits = FilterLimits::default();
        let budget = Budget::new(&limits);
        let is_accepted = self.evaluate(key, content, &budget).unwrap_or(false);
        Verdict { is_accepted, work: limits.checks.get() * CHECK_EVERY + budget.unchecked_work() }
    }

    fn evaluate(&self, key: &[u8], content: &Content<'_>, budget: &Budget<'_>) -> Result<bool, CmdError> {
        let mut properties = Vec::new();
        for (name, selector) in &self.selectors {
            budget.spend_on_bytes(content.searched_bytes())?;
            let value = if name == KEY { Some(Value::Text(key.to_vec())) } else { content.value(selector) };
            if let Some(value) = value {
                budget.reserve(value.bytes())?;
                properties.push((name.clone(), value));
            }
        }

        let evaluator = Evaluator { properties: &properties, missing_operand: MissingOperand::IsFalse, budget };
        Ok(evaluator.value(&self.expression)?.is_true())
    }
}

/// Counts work instead of time, so that all replicas decide alike.
#[derive(Default)]
struct FilterLimits {
    checks: Cell<usize>,
    bytes: Cell<usize>,
}

impl Limits for FilterLimits {
    fn check(&self) -> Result<(), CmdError> {
        self.checks.set(self.checks.get() + 1);
        if self.checks.get() > MAX_CHECKS { Err(TOO_COSTLY) } else { Ok(()) }
    }

    fn reserve(&self, bytes: usize) -> Result<(), CmdError> {
        self.bytes.set(self.bytes.get() + bytes);
        if self.bytes.get() > MAX_BYTES { Err(TOO_COSTLY) } else { Ok(()) }
    }
}
