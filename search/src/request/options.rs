//! Reads the values of options: counts, numbers, lists and the names of fields.

use std::collections::BTreeSet;

use quorate_keyspace::number::parse_int;
use quorate_keyspace::{Args, CmdError};

use crate::row::Direction;
use crate::value::parse_number;

/// Maximum number of the fields that a request names in one list.
pub(super) const MAX_FIELDS: usize = 1024;
/// Maximum number of the documents that FT.SEARCH or FT.HYBRID ranks, as in Redis.
pub(super) const MAX_RESULTS: usize = 1_000_000;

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
