//! The arguments of FT.AGGREGATE.

use std::collections::BTreeSet;

use quorate_keyspace::{Args, CmdError};

use super::options::{self, MAX_FIELDS, Projection, bad_arguments, property};
use super::selection::Selection;
use crate::aggregate::{Arrangement, Grouping, MAX_SORT_KEYS, Reducer, ReducerKind, Step};
use crate::expression;
use crate::value::parse_number;

/// Maximum number of steps, and of the reducers of one step.
const MAX_STEPS: usize = 1024;
/// Maximum size of all expressions together. Their trees are many times as large.
const MAX_EXPRESSION_BYTES: usize = 128 << 10;
/// Maximum size of `RANDOM_SAMPLE`, as in Redis.
const MAX_SAMPLE: usize = 1000;

/// The options of `WITHCURSOR`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CursorOptions {
    /// The number of rows in each reply.
    pub count: usize,
    /// For how long an unused cursor stays, in milliseconds.
    pub max_idle_ms: u64,
}

impl CursorOptions {
    /// The defaults of Redis. The default idle time is also the maximum.
    const DEFAULT: Self = Self { count: 1000, max_idle_ms: 300_000 };

    fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let mut cursor = Self::DEFAULT;
        loop {
            if args.keyword("count") {
                cursor.count = Some(options::count(args, "COUNT")?).filter(|count| *count > 0).unwrap_or(cursor.count);
            } else if args.keyword("maxidle") {
                cursor.max_idle_ms = (options::count(args, "MAXIDLE")? as u64).clamp(1, Self::DEFAULT.max_idle_ms);
            } else {
                return Ok(cursor);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Aggregation {
    pub(crate) selection: Selection,
    pub(crate) loads: Vec<Projection>,
    /// `LOAD *`
    pub(crate) loads_all: bool,
    /// `ADDSCORES`
    pub(crate) has_scores: bool,
    pub(crate) steps: Vec<Step>,
    pub(super) cursor: Option<CursorOptions>,
    expression_bytes: usize,
}

impl Aggregation {
    pub(super) fn of_query(text: &[u8]) -> Self {
        Self { selection: Selection::of_query(text), ..Self::default() }
    }

    /// Parses the query, the options and the steps.
    pub(super) fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let mut aggregation = Self::of_query(args.next()?);
        while !args.is_empty() {
            aggregation.parse_option(args)?;
        }
        Ok(aggregation)
    }

    /// The steps that each shard can run on its own rows, and the others.
    pub(crate) fn split_steps(&self) -> (&[Step], &[Step]) {
        self.steps.split_at(self.steps.iter().take_while(|step| step.concerns_single_rows()).count())
    }

    /// Parses the next option or step.
    pub(super) fn parse_option(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        if args.keyword("load") {
            self.parse_load(args)?;
        } else if args.keyword("apply") {
            let text = self.expression_text(args, "APPLY")?;
            let name = if args.keyword("as") { options::value(args, "APPLY")? } else { text };
            self.steps.push(Step::Apply { expression: expression::parse(text)?, name: name.to_vec() });
        } else if args.keyword("filter") {
            let text = self.expression_text(args, "FILTER")?;
            self.steps.push(Step::Filter(expression::parse(text)?));
        } else if args.keyword("groupby") {
            self.steps.push(parse_group(args)?);
        } else if args.keyword("sortby") {
            self.parse_sort(args)?;
        } else if args.keyword("limit") {
            let arrangement = self.arrangement();
            arrangement.offset = options::count(args, "LIMIT")?;
            arrangement.count = Some(options::count(args, "LIMIT")?);
        } else if args.keyword("addscores") {
            self.has_scores = true;
        } else if args.keyword("withcursor") {
            self.cursor = Some(CursorOptions::parse(args)?);
        } else {
            self.selection.parse_option(args)?;
        }

        if self.steps.len() > MAX_STEPS || self.loads.len() > MAX_FIELDS {
            return Err(CmdError::new(format!(
                "ERR an aggregation can have {MAX_STEPS} steps, and load {MAX_FIELDS} fields"
            )));
        }
        Ok(())
    }

    fn expression_text<'a>(&mut self, args: &mut Args<'a>, option: &str) -> Result<&'a [u8], CmdError> {
        let text = options::value(args, option)?;
        self.expression_bytes += text.len();
        if self.expression_bytes > MAX_EXPRESSION_BYTES {
            return Err(bad_arguments(option, "all expressions together can have 128 KB"));
        }
        Ok(text)
    }

    fn parse_load(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        if self.steps.iter().any(|step| matches!(step, Step::Group(_))) {
            return Err(bad_arguments("LOAD", "groups have no documents, so it must come before GROUPBY"));
        }
        if args.keyword("*") {
            self.loads_all = true;
        } else {
            self.loads.extend(options::projections(args, "LOAD")?);
        }
        Ok(())
    }

    /// The step for the SORTBY and the LIMIT after the last GROUPBY.
    pub(super) fn arrangement(&mut self) -> &mut Arrangement {
        let last = self.steps.iter().rposition(|step| !step.concerns_single_rows());
        let position = last.filter(|at| matches!(self.steps[*at], Step::Arrange(_))).unwrap_or_else(|| {
            self.steps.push(Step::Arrange(Arrangement::default()));
            self.steps.len() - 1
        });
        match &mut self.steps[position] {
            Step::Arrange(arrangement) => arrangement,
            _ => unreachable!("the step was found or added as an arrangement"),
        }
    }

    fn parse_sort(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let mut list = Args::new(options::list(args, "SORTBY", 2 * MAX_FIELDS)?, 0);
        let mut keys = Vec::new();
        while let Some(name) = list.optional() {
            keys.push((property(name), options::direction(&mut list)));
        }
        if keys.len() > MAX_SORT_KEYS {
            return Err(bad_arguments("SORTBY", &format!("it can sort by {MAX_SORT_KEYS} fields")));
        }

        let most = args.keyword("max").then(|| options::count(args, "MAX")).transpose()?;
        let has_effect = !keys.is_empty() || most.is_some_and(|count| count > 0);
        if !has_effect {
            return Ok(());
        }

        let arrangement = self.arrangement();
        if !arrangement.keys.is_empty() {
            return Err(CmdError::fixed(
                "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
            ));
        }
        arrangement.keys = keys;
        if let Some(count) = most {
            arrangement.count = Some(count).filter(|count| *count > 0);
        }
        Ok(())
    }
}

fn parse_group(args: &mut Args<'_>) -> Result<Step, CmdError> {
    let keys: Vec<_> = options::list(args, "GROUPBY", MAX_FIELDS)?.iter().map(|name| property(name)).collect();
    let mut reducers: Vec<Reducer> = Vec::new();
    while args.keyword("reduce") {
        if reducers.len() == MAX_STEPS {
            return Err(bad_arguments("GROUPBY", &format!("it can have {MAX_STEPS} reducers")));
        }
        reducers.push(parse_reducer(args)?);
    }

    // A repeated key has the same value each time, so it is harmless.
    let key_names = BTreeSet::from_iter(keys.iter().map(Vec::as_slice));
    options::check_distinct(key_names.into_iter().chain(reducers.iter().map(|reducer| &reducer.name[..])))?;
    Ok(Step::Group(Grouping { keys, reducers }))
}

fn parse_reducer(args: &mut Args<'_>) -> Result<Reducer, CmdError> {
    let function = options::value(args, "REDUCE")?.to_ascii_lowercase();
    let arguments = options::list(args, "REDUCE", MAX_FIELDS)?;
    let option = CmdError::excerpt(&function).to_uppercase();

    let mut list = Args::new(arguments, 0);
    let read = if function == b"count" { None } else { Some(property(options::value(&mut list, &option)?)) };
    let kind = reducer_kind(&function, &mut list, &option)?;
    if !list.is_empty() {
        return Err(bad_arguments(&option, "it has too many arguments"));
    }

    let generated_name = || {
        let arguments: Vec<Vec<u8>> = arguments.iter().map(|argument| property(argument)).collect();
        [b"__generated_alias", &function[..], &arguments.join(&b',')].concat().to_ascii_lowercase()
    };
    let name = if args.keyword("as") { options::value(args, "AS")?.to_vec() } else { generated_name() };
    Ok(Reducer { kind, property: read, name })
}

/// `list` has the arguments after the field.
fn reducer_kind(function: &[u8], list: &mut Args<'_>, option: &str) -> Result<ReducerKind, CmdError> {
    Ok(match function {
        b"count" => ReducerKind::Count,
        b"count_distinct" | b"count_distinctish" => ReducerKind::CountDistinct,
        b"sum" => ReducerKind::Sum,
        b"min" => ReducerKind::Min,
        b"max" => ReducerKind::Max,
        b"avg" => ReducerKind::Average,
        b"stddev" => ReducerKind::Deviation,
        b"tolist" => ReducerKind::ToList,
        b"quantile" => {
            let fraction =
                parse_number(options::value(list, option)?).filter(|fraction| (0.0..=1.0).contains(fraction));
            // The resolution is a hint, because the result is exact.
            if !list.is_empty() && !(1..=MAX_SAMPLE).contains(&options::count(list, option)?) {
                return Err(CmdError::fixed("Invalid resolution"));
            }
            ReducerKind::Quantile(
                fraction.ok_or_else(|| bad_arguments(option, "the quantile must be between 0 and 1"))?,
            )
        }
        b"first_value" if list.keyword("by") => {
            ReducerKind::FirstValue(Some((property(options::value(list, option)?), options::direction(list))))
        }
        b"first_value" => ReducerKind::FirstValue(None),
        b"random_sample" => match options::count(list, option)? {
            size @ ..=MAX_SAMPLE => ReducerKind::Sample(size),
            _ => return Err(bad_arguments(option, &format!("a sample can have {MAX_SAMPLE} values"))),
        },
        _ => return Err(CmdError::new(format!("No such reducer: {option}"))),
    })
}
