//! The arguments of FT.SEARCH.

use quorate_keyspace::{Args, CmdError};

use super::highlight::Highlighting;
use super::options::{self, MAX_RESULTS, Projection};
use super::restrictions::Restriction;
use super::selection::Selection;
use crate::row::Direction;

const DEFAULT_RESULTS: usize = 10;

/// The fields of each document in the reply.
#[derive(Debug)]
pub(crate) enum Returned {
    Nothing,
    All,
    These(Vec<Projection>),
}

#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) selection: Selection,
    pub(crate) returned: Returned,
    pub(crate) highlighting: Highlighting,
    /// `WITHSCORES`
    pub(crate) has_scores: bool,
    /// `WITHPAYLOADS`. No document has one, so it adds a null.
    pub(crate) has_payloads: bool,
    /// `WITHSORTKEYS`
    pub(crate) has_sort_keys: bool,
    pub(crate) sort: Option<(Vec<u8>, Direction)>,
    pub(crate) offset: usize,
    pub(crate) count: usize,
}

impl Search {
    /// Parses the query and the options.
    pub(super) fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let mut search = Self {
            selection: Selection::of_query(args.next()?),
            returned: Returned::All,
            highlighting: Highlighting::default(),
            has_scores: false,
            has_payloads: false,
            has_sort_keys: false,
            sort: None,
            offset: 0,
            count: DEFAULT_RESULTS,
        };

        let mut has_content = true;
        while !args.is_empty() {
            if args.keyword("nocontent") {
                has_content = false;
            } else if args.keyword("withscores") {
                search.has_scores = true;
            } else if args.keyword("withpayloads") {
                search.has_payloads = true;
            } else if args.keyword("withsortkeys") {
                search.has_sort_keys = true;
            } else if args.keyword("filter") {
                search.selection.restrictions.push(Restriction::numbers(args)?);
            } else if args.keyword("geofilter") {
                search.selection.restrictions.push(Restriction::places(args)?);
            } else if args.keyword("return") {
                let projections = options::projections(args, "RETURN")?;
                has_content &= !projections.is_empty();
                search.returned = Returned::These(projections);
            } else if args.keyword("highlight") {
                search.highlighting.parse_highlight(args)?;
            } else if args.keyword("summarize") {
                search.highlighting.parse_summarize(args)?;
            } else if args.keyword("sortby") {
                let name = options::property(options::value(args, "SORTBY")?);
                if search.sort.replace((name, options::direction(args))).is_some() {
                    return Err(CmdError::fixed("Multiple SORTBY steps are not allowed"));
                }
            } else if args.keyword("limit") {
                search.offset = options::count(args, "LIMIT")?;
                search.count = options::count(args, "LIMIT")?;
            } else {
                search.selection.parse_option(args)?;
            }
        }

        if search.offset.saturating_add(search.count) > MAX_RESULTS {
            return Err(CmdError::new(format!("LIMIT exceeds maximum of {MAX_RESULTS}")));
        }
        if !has_content {
            search.returned = Returned::Nothing;
        }
        Ok(search)
    }

    pub(crate) fn direction(&self) -> Option<Direction> {
        self.sort.as_ref().map(|(_, direction)| *direction)
    }

    /// The number of best documents that the reply needs.
    pub(crate) fn end(&self) -> usize {
        if self.count == 0 { 0 } else { self.offset + self.count }
    }
}
