//! The options that FT.SEARCH and FT.AGGREGATE share.

use std::collections::BTreeSet;

use quorate_keyspace::args::is;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{Args, CmdError};

use super::restrictions::Restriction;
use crate::query::scoring::Scorer;
use crate::query::{Dialect, QueryText};
use crate::row::Direction;
use crate::value::parse_number;

/// Maximum number of the fields that a request names in one list.
pub(super) const MAX_FIELDS: usize = 1024;
/// Maximum number of the documents that FT.SEARCH or FT.HYBRID ranks, as in Redis.
pub(super) const MAX_RESULTS: usize = 1_000_000;

/// The options of Redis that Quorate does not have.
const UNSUPPORTED: [&str; 6] = ["highlight", "summarize", "expander", "payload", "explainscore", "format"];

/// The argument of `DIALECT`. The fourth dialect only adds a hint to the third.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DialectNumber(pub(crate) u8);

impl DialectNumber {
    pub(crate) const FIRST: Self = Self(1);
    pub(crate) const SECOND: Self = Self(2);

    pub(crate) fn new(number: i64) -> Option<Self> {
        (1..=4).contains(&number).then_some(Self(number as u8))
    }

    pub(crate) fn grammar(self) -> Dialect {
        if self == Self::FIRST { Dialect::One } else { Dialect::Two }
    }

    /// Whether rows show all matches of a JSON path, instead of the first one.
    pub(crate) fn shows_all_matches(self) -> bool {
        self > Self::SECOND
    }
}

/// Which documents a request finds, and how it scores them.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) query: QueryText,
    /// `DIALECT`. Without it, each shard takes the tenant's default.
    pub(crate) dialect: Option<DialectNumber>,
    pub(crate) restrictions: Vec<Restriction>,
    pub(crate) scorer: Scorer,
    /// `LANGUAGE`, which has to be that of the index.
    pub(crate) language: Option<Vec<u8>>,
    pub(super) timeout_ms: Option<u64>,
}

/// A field of a document, and its name in the rows.
#[derive(Debug)]
pub(crate) struct Projection {
    /// A name in the schema, a field of a hash, or a path.
    pub(crate) source: Vec<u8>,
    pub(crate) name: Vec<u8>,
}

pub(super) fn bad_arguments(option: &str, why: &str) -> CmdError {
    CmdError::new(format!("Bad arguments for {option}: {why}"))
}

/// The next argument, which belongs to this option.
pub(super) fn value<'a>(args: &mut Args<'a>, option: &str) -> Result<&'a [u8], CmdError> {
    args.optional().ok_or_else(|| bad_arguments(option, "an argument is missing"))
}

pub(super) fn count(args: &mut Args<'_>, option: &str) -> Result<usize, CmdError> {
    let count = parse_int(value(args, option)?).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| bad_arguments(option, "expected a whole number that is not negative"))
}

/// A finite number.
pub(super) fn number(args: &mut Args<'_>, option: &str) -> Result<f64, CmdError> {
    let number = parse_number(value(args, option)?).filter(|number| number.is_finite());
    number.ok_or_else(|| bad_arguments(option, "expected a number"))
}

pub(super) fn magnitude(args: &mut Args<'_>, option: &str) -> Result<f64, CmdError> {
    let number = parse_number(value(args, option)?).filter(|number| *number >= 0.0);
    number.ok_or_else(|| bad_arguments(option, "expected a number that is not negative"))
}

/// Fails if two fields of a row would have the same name.
pub(super) fn check_distinct<'a>(mut names: impl Iterator<Item = &'a [u8]>) -> Result<(), CmdError> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => Err(CmdError::new(format!("Property `{}` specified more than once", CmdError::excerpt(name)))),
        None => Ok(()),
    }
}

/// A count with as many arguments, of which there can be at most `most`.
pub(super) fn list<'a>(args: &mut Args<'a>, option: &str, most: usize) -> Result<&'a [&'a [u8]], CmdError> {
    let count = count(args, option)?;
    if count > most {
        return Err(bad_arguments(option, &format!("it can have {most} arguments")));
    }
    args.take(count).ok_or_else(|| bad_arguments(option, "it has fewer arguments than its count says"))
}

/// The name of a field without its `@`.
pub(super) fn property(name: &[u8]) -> Vec<u8> {
    name.strip_prefix(b"@").unwrap_or(name).to_vec()
}

/// `ASC` or `DESC`, if either comes next.
pub(super) fn direction(args: &mut Args<'_>) -> Direction {
    let is_descending = !args.keyword("asc") && args.keyword("desc");
    if is_descending { Direction::Descending } else { Direction::Ascending }
}

/// The counted list of RETURN or LOAD.
pub(super) fn projections(args: &mut Args<'_>, option: &str) -> Result<Vec<Projection>, CmdError> {
    let mut list = Args::new(list(args, option, 3 * MAX_FIELDS)?, 0);
    let mut projections = Vec::new();
    while let Some(source) = list.optional().map(property) {
        let name = if list.keyword("as") { value(&mut list, option)?.to_vec() } else { source.clone() };
        projections.push(Projection { source, name });
    }
    Ok(projections)
}

impl Selection {
    pub(super) fn of_query(text: &[u8]) -> Self {
        Self { query: QueryText { text: text.to_vec(), ..QueryText::default() }, ..Self::default() }
    }

    /// Parses the next option. The caller has tried its own options before.
    pub(super) fn parse_option(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let position = args.all().len() - args.remaining();
        let option = args.next()?;

        match option.to_ascii_lowercase().as_slice() {
            b"verbatim" => self.query.is_verbatim = true,
            b"nostopwords" => self.query.keeps_stopwords = true,
            b"inorder" => self.query.proximity.is_in_order = true,
            b"slop" => {
                let slop =
                    parse_int(value(args, "SLOP")?).ok_or_else(|| bad_arguments("SLOP", "expected a whole number"))?;
                self.query.proximity.slop = usize::try_from(slop).ok();
            }
            b"infields" => {
                self.query.default_fields =
                    list(args, "INFIELDS", MAX_FIELDS)?.iter().map(|name| property(name)).collect();
            }
            b"params" => self.parse_parameters(args)?,
            b"inkeys" => self.restrictions.push(Restriction::keys(args)?),
            b"dialect" => self.parse_dialect(args)?,
            b"format" if args.keyword("string") => {}
            b"timeout" => self.timeout_ms = Some(count(args, "TIMEOUT")? as u64).filter(|timeout_ms| *timeout_ms > 0),
            b"language" => self.language = Some(value(args, "LANGUAGE")?.to_ascii_lowercase()),
            b"scorer" => self.parse_scorer(args)?,
            // Counts are always exact.
            b"withcount" | b"withoutcount" => {}
            _ if UNSUPPORTED.iter().any(|name| is(option, name)) => {
                let name = CmdError::excerpt(option).to_uppercase();
                return Err(CmdError::new(format!("ERR the option {name} is not supported; see docs/search.md")));
            }
            _ => {
                return Err(CmdError::new(format!(
                    "Unknown argument `{}` at position {position}",
                    CmdError::excerpt(option)
                )));
            }
        }
        Ok(())
    }

    pub(super) fn parse_scorer(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let name = value(args, "SCORER")?;
        let unknown = || CmdError::new(format!("No such scorer {}", CmdError::excerpt(name)));
        self.scorer = Scorer::named(name).ok_or_else(unknown)?;
        Ok(())
    }

    fn parse_dialect(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let dialect = parse_int(value(args, "DIALECT")?).and_then(DialectNumber::new);
        let dialect = dialect.ok_or(CmdError::fixed("DIALECT requires a non negative integer >=1 and <= 4"))?;
        self.dialect = Some(dialect);
        self.query.dialect = dialect.grammar();
        Ok(())
    }

    fn parse_parameters(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let (pairs, odd) = list(args, "PARAMS", usize::MAX)?.as_chunks();
        if !odd.is_empty() {
            return Err(CmdError::fixed("Parameters must be specified in PARAM VALUE pairs"));
        }

        for [name, value] in pairs {
            if self.query.parameters.insert(name.to_vec(), value.to_vec()).is_some() {
                return Err(CmdError::new(format!("Duplicate parameter `{}`", CmdError::excerpt(name))));
            }
        }
        Ok(())
    }
}
