//! The arguments of FT.HYBRID: a search for text, one for vectors, the way to fuse them, and the steps after that.

use std::collections::BTreeSet;

use quorate_keyspace::args::is;
use quorate_keyspace::{Args, CmdError};

use super::aggregate::Aggregation;
use super::options::{self, MAX_RESULTS, Projection, bad_arguments};
use super::selection::Selection;
use crate::aggregate::properties::SCORE;
use crate::expression::KEY;
use crate::words::is_word_byte;

/// The defaults of Redis.
const DEFAULT_NEAREST: usize = 10;
const DEFAULT_WINDOW: usize = 20;
const DEFAULT_CONSTANT: f64 = 60.0;
const DEFAULT_LINEAR: Fusion = Fusion::Linear { text_weight: 0.3, vector_weight: 0.7 };

/// No clause with a count has more arguments.
const MAX_CLAUSE: usize = 16;
/// The options that mean the same as in FT.AGGREGATE.
const SHARED_OPTIONS: [&str; 9] =
    ["load", "apply", "filter", "groupby", "sortby", "limit", "params", "timeout", "format"];

/// How a document's places in both results become one score.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fusion {
    /// `RRF`: the sum of the reciprocals of its ranks, each raised by the constant.
    Ranks { constant: f64 },
    /// `LINEAR`: the weighted sum of its scores.
    Linear { text_weight: f64, vector_weight: f64 },
}

/// The clause `VSIM`.
#[derive(Debug)]
pub(crate) struct VectorSearch {
    pub(crate) field: Vec<u8>,
    /// The bytes of the vector.
    pub(crate) vector: Vec<u8>,
    /// It finds this many nearest documents, or fewer if there is a radius.
    pub(crate) count: usize,
    pub(crate) radius: Option<f64>,
    /// `EF_RUNTIME`
    pub(crate) ef: Option<usize>,
    pub(crate) filter: Selection,
    pub(crate) score_name: Option<Vec<u8>>,
}

#[derive(Debug)]
pub(crate) struct Hybrid {
    /// The search for text, and the steps after the fusion.
    pub(crate) aggregation: Aggregation,
    pub(crate) text_score_name: Option<Vec<u8>>,
    pub(crate) vectors: VectorSearch,
    pub(crate) fusion: Fusion,
    /// The number of best documents that each search contributes.
    pub(crate) window: usize,
    /// The names of the fused score in the rows.
    pub(crate) fused_score_names: Vec<Vec<u8>>,
}

fn unknown_argument(argument: &[u8], clause: &str) -> CmdError {
    CmdError::new(format!("Unknown argument `{}` in {clause}", CmdError::excerpt(argument)))
}

/// The arguments of a clause with a count.
fn clause<'a>(args: &mut Args<'a>, name: &str) -> Result<Args<'a>, CmdError> {
    options::list(args, name, MAX_CLAUSE).map(|list| Args::new(list, 0))
}

fn positive_count(args: &mut Args<'_>, option: &str) -> Result<usize, CmdError> {
    match options::count(args, option)? {
        0 => Err(bad_arguments(option, "it must be at least 1")),
        count => Ok(count),
    }
}

/// Takes `YIELD_SCORE_AS` with its name, if that comes next.
fn take_score_name(args: &mut Args<'_>, name: &mut Option<Vec<u8>>) -> Result<bool, CmdError> {
    if !args.keyword("yield_score_as") {
        return Ok(false);
    }
    match name.replace(options::value(args, "YIELD_SCORE_AS")?.to_vec()) {
        Some(_) => Err(CmdError::fixed("Duplicate YIELD_SCORE_AS argument")),
        None => Ok(true),
    }
}

impl Hybrid {
    /// Parses the arguments after the index.
    pub(super) fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        // The number of searches is optional.
        args.keyword("2");
        if !args.keyword("search") {
            return Err(CmdError::fixed("SEARCH keyword is required"));
        }
        let mut aggregation = Aggregation::of_query(options::value(args, "SEARCH")?);
        let mut text_score_name = None;
        while !args.keyword("vsim") {
            if args.keyword("scorer") {
                aggregation.selection.parse_scorer(args)?;
            } else if !take_score_name(args, &mut text_score_name)? {
                let unknown = args.peek().map(|argument| unknown_argument(argument, "SEARCH"));
                return Err(unknown.unwrap_or(CmdError::fixed("VSIM argument is required")));
            }
        }

        let mut hybrid = Self {
            aggregation,
            text_score_name,
            vectors: VectorSearch::parse(args)?,
            fusion: Fusion::Ranks { constant: DEFAULT_CONSTANT },
            window: DEFAULT_WINDOW,
            fused_score_names: Vec::new(),
        };
        let fused_score_name = if args.keyword("combine") { hybrid.parse_fusion(args)? } else { None };
        hybrid.parse_steps(args)?;

        hybrid.choose_fields(fused_score_name)?;
        hybrid.vectors.take_parameters(&hybrid.aggregation.selection)?;
        hybrid.vectors.count = hybrid.vectors.count.min(hybrid.window);
        Ok(hybrid)
    }

    /// The names that the rows have for their scores.
    pub(crate) fn score_names(&self) -> impl Iterator<Item = &[u8]> {
        self.text_score_name.iter().chain(&self.vectors.score_name).chain(&self.fused_score_names).map(Vec::as_slice)
    }

    /// Parses the arguments of COMBINE, and returns its name for the score.
    fn parse_fusion(&mut self, args: &mut Args<'_>) -> Result<Option<Vec<u8>>, CmdError> {
        let is_linear = args.keyword("linear");
        if !is_linear && !args.keyword("rrf") {
            return Err(bad_arguments("COMBINE", "the method must be RRF or LINEAR"));
        }

        let mut list = clause(args, "COMBINE")?;
        let mut score_name = None;
        let mut constant = DEFAULT_CONSTANT;
        let mut text_weight = None;
        let mut vector_weight = None;
        while let Some(argument) = list.peek() {
            if list.keyword("window") {
                self.window = positive_count(&mut list, "WINDOW")?.min(MAX_RESULTS);
            } else if !is_linear && list.keyword("constant") {
                constant = options::magnitude(&mut list, "CONSTANT")?;
            } else if is_linear && list.keyword("alpha") {
                text_weight = Some(options::number(&mut list, "ALPHA")?);
            } else if is_linear && list.keyword("beta") {
                vector_weight = Some(options::number(&mut list, "BETA")?);
            } else if !take_score_name(&mut list, &mut score_name)? {
                return Err(unknown_argument(argument, "COMBINE"));
            }
        }
        // Clients differ in whether the count includes it.
        take_score_name(args, &mut score_name)?;

        self.fusion = match (text_weight, vector_weight) {
            (None, None) if is_linear => DEFAULT_LINEAR,
            (None, None) => Fusion::Ranks { constant },
            (Some(text_weight), Some(vector_weight)) => Fusion::Linear { text_weight, vector_weight },
            (Some(_), None) => return Err(CmdError::fixed("Missing value for BETA")),
            (None, Some(_)) => return Err(CmdError::fixed("Missing value for ALPHA")),
        };
        Ok(score_name)
    }

    fn parse_steps(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let mut has_nosort = false;
        let mut has_sortby = false;
        while let Some(option) = args.peek() {
            has_sortby |= is(option, "sortby");
            if args.keyword("nosort") {
                has_nosort = true;
            } else if SHARED_OPTIONS.iter().any(|name| is(option, name)) {
                self.aggregation.parse_option(args)?;
            } else if ["dialect", "withcursor", "explainscore"].iter().any(|name| is(option, name)) {
                let name = CmdError::excerpt(option).to_uppercase();
                return Err(CmdError::new(format!("{name} is not supported in FT.HYBRID")));
            } else {
                return Err(unknown_argument(option, "FT.HYBRID"));
            }
        }

        if has_nosort && has_sortby {
            return Err(CmdError::fixed("NOSORT is not allowed with SORTBY"));
        }
        if !has_nosort {
            // Without LIMIT, this step keeps the first ten rows.
            self.aggregation.arrangement();
        }
        Ok(())
    }

    /// Without LOAD, rows have the key and the fused score. With LOAD, they have only what it names.
    fn choose_fields(&mut self, fused_score_name: Option<Vec<u8>>) -> Result<(), CmdError> {
        let loads = &mut self.aggregation.loads;
        if loads.is_empty() && !self.aggregation.loads_all {
            loads.extend([KEY, SCORE].map(|name| Projection { source: name.to_vec(), name: name.to_vec() }));
        }

        let loaded_names: Vec<_> = loads.extract_if(.., |load| load.source == SCORE).map(|load| load.name).collect();
        self.fused_score_names = fused_score_name.map_or(loaded_names, |name| vec![name]);

        let loaded_names = BTreeSet::from_iter(self.aggregation.loads.iter().map(|load| &load.name[..]));
        options::check_distinct(loaded_names.into_iter().chain(self.score_names()))
    }
}

impl VectorSearch {
    /// Parses the arguments after `VSIM`.
    fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let field = options::value(args, "VSIM")?.strip_prefix(b"@");
        let mut search = Self {
            field: field.ok_or(CmdError::fixed("Missing @ prefix for vector field name"))?.to_vec(),
            vector: options::value(args, "VSIM")?.to_vec(),
            count: DEFAULT_NEAREST,
            radius: None,
            ef: None,
            filter: Selection::of_query(b"*"),
            score_name: None,
        };

        if args.keyword("knn") {
            search.parse_nearest(&mut clause(args, "KNN")?)?;
        } else if args.keyword("range") {
            search.parse_range(&mut clause(args, "RANGE")?)?;
        }
        if args.keyword("filter") {
            search.filter = Selection::of_query(parse_filter(args)?);
        }
        take_score_name(args, &mut search.score_name)?;
        Ok(search)
    }

    fn parse_nearest(&mut self, list: &mut Args<'_>) -> Result<(), CmdError> {
        let mut count = None;
        while let Some(argument) = list.peek() {
            if list.keyword("k") {
                count = Some(positive_count(list, "K")?);
            } else if list.keyword("ef_runtime") {
                self.ef = Some(positive_count(list, "EF_RUNTIME")?);
            } else if list.keyword("shard_k_ratio") {
                // A hint. Each shard returns all of its nearest documents.
                options::magnitude(list, "SHARD_K_RATIO")?;
            } else if !take_score_name(list, &mut self.score_name)? {
                return Err(unknown_argument(argument, "KNN"));
            }
        }
        self.count = count.ok_or(CmdError::fixed("Missing required argument K"))?;
        Ok(())
    }

    /// Only a window of the nearest documents counts, so a range is a search for those. It needs no `EPSILON`.
    fn parse_range(&mut self, list: &mut Args<'_>) -> Result<(), CmdError> {
        let mut radius = None;
        while let Some(argument) = list.peek() {
            if list.keyword("radius") {
                radius = Some(options::magnitude(list, "RADIUS")?);
            } else if list.keyword("epsilon") {
                options::magnitude(list, "EPSILON")?;
            } else if !take_score_name(list, &mut self.score_name)? {
                return Err(unknown_argument(argument, "RANGE"));
            }
        }
        self.radius = Some(radius.ok_or(CmdError::fixed("Missing required argument RADIUS"))?);
        self.count = usize::MAX;
        Ok(())
    }

    /// Replaces `$name` by its vector, and shares the parameters with the filter. The first clients of FT.HYBRID send
    /// the vector itself.
    fn take_parameters(&mut self, text_search: &Selection) -> Result<(), CmdError> {
        let parameters = &text_search.query.parameters;
        if let Some(name) = self.vector.strip_prefix(b"$") {
            if let Some(vector) = parameters.get(name) {
                self.vector = vector.clone();
            } else if name.iter().all(|byte| byte.is_ascii() && is_word_byte(*byte)) {
                return Err(CmdError::new(format!("No such parameter `{}`", CmdError::excerpt(name))));
            }
        }
        if self.filter.query.text.contains(&b'$') {
            self.filter.query.parameters = parameters.clone();
        }
        Ok(())
    }
}

/// The query after `FILTER`. With a count before it, hints can follow.
fn parse_filter<'a>(args: &mut Args<'a>) -> Result<&'a [u8], CmdError> {
    let has_count = args.peek().is_some_and(|first| !first.is_empty() && first.iter().all(u8::is_ascii_digit));
    if !has_count {
        return options::value(args, "FILTER");
    }

    let mut list = clause(args, "FILTER")?;
    let query = options::value(&mut list, "FILTER")?;
    while let Some(argument) = list.peek() {
        if list.keyword("batch_size") {
            positive_count(&mut list, "BATCH_SIZE")?;
        } else if !list.keyword("policy") {
            return Err(unknown_argument(argument, "FILTER"));
        } else if !list.keyword("adhoc") && !list.keyword("batches") {
            return Err(bad_arguments("POLICY", "it must be ADHOC or BATCHES"));
        }
    }
    Ok(query)
}
