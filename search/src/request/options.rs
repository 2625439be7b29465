//! The options that FT.SEARCH and FT.AGGREGATE share.

use quorate_keyspace::args::is;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{Args, CmdError};

use crate::query::scoring::Scorer;
use crate::query::{Dialect, QueryText};
use crate::row::Direction;

/// Maximum number of the fields that a request names in one list.
pub(super) const MAX_FIELDS: usize = 1024;

/// The options of Redis that Quorate does not have.
const UNSUPPORTED: [&str; 11] = [
    "highlight",
    "summarize",
    "expander",
    "payload",
    "withpayloads",
    "withsortkeys",
    "explainscore",
    "inkeys",
    "filter",
    "geofilter",
    "format",
];

/// Which documents a request finds, and how it scores them.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) query: QueryText,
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
            b"dialect" => self.query.dialect = dialect(args)?,
            b"timeout" => self.timeout_ms = Some(count(args, "TIMEOUT")? as u64).filter(|timeout_ms| *timeout_ms > 0),
            b"language" => self.language = Some(value(args, "LANGUAGE")?.to_ascii_lowercase()),
            b"scorer" => {
                let name = value(args, "SCORER")?;
                self.scorer = Scorer::named(name)
                    .ok_or_else(|| CmdError::new(format!("No such scorer {}", CmdError::excerpt(name))))?;
            }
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

fn dialect(args: &mut Args<'_>) -> Result<Dialect, CmdError> {
    match count(args, "DIALECT")? {
        1 => Ok(Dialect::One),
        2 => Ok(Dialect::Two),
        other => Err(CmdError::new(format!("ERR DIALECT {other} is not supported; use 1 or 2"))),
    }
}
