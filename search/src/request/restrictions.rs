//! The options that restrict the documents of a query: `INKEYS`, and `FILTER` and `GEOFILTER` of FT.SEARCH.

use std::ops::Bound;

use quorate_keyspace::{Args, CmdError};

use super::options::{self, bad_arguments};
use crate::index::numbers::Range;
use crate::place::{Circle, Place, meters_in};
use crate::value::parse_number;

/// A condition beside the query. It applies before a `KNN`, and adds nothing to scores.
#[derive(Debug)]
pub(crate) enum Restriction {
    Keys(Vec<Vec<u8>>),
    /// With the name of a field.
    Numbers(Vec<u8>, Range),
    Places(Vec<u8>, Circle),
}

impl Restriction {
    /// Parses the arguments of `INKEYS`.
    pub(super) fn keys(args: &mut Args<'_>) -> Result<Self, CmdError> {
        Ok(Self::Keys(options::list(args, "INKEYS", usize::MAX)?.iter().map(|key| key.to_vec()).collect()))
    }

    /// Parses the arguments of `FILTER`.
    pub(super) fn numbers(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let field = options::property(options::value(args, "FILTER")?);
        let lower = bound(options::value(args, "FILTER")?, "lower")?;
        let upper = bound(options::value(args, "FILTER")?, "upper")?;
        Ok(Self::Numbers(field, (lower, upper)))
    }

    /// Parses the arguments of `GEOFILTER`.
    pub(super) fn places(args: &mut Args<'_>) -> Result<Self, CmdError> {
        const OPTION: &str = "GEOFILTER";

        let field = options::property(options::value(args, OPTION)?);
        let center = Place::new(options::number(args, OPTION)?, options::number(args, OPTION)?);
        let center = center.ok_or_else(|| bad_arguments(OPTION, "the coordinates are out of range"))?;

        let radius = options::magnitude(args, OPTION)?;
        let unit = meters_in(options::value(args, OPTION)?);
        let unit = unit.ok_or_else(|| bad_arguments(OPTION, "the unit must be m, km, mi or ft"))?;
        Ok(Self::Places(field, Circle { center, meters: radius * unit }))
    }
}

fn bound(text: &[u8], side: &str) -> Result<Bound<f64>, CmdError> {
    let bound = match text.strip_prefix(b"(") {
        Some(digits) => parse_number(digits).map(Bound::Excluded),
        None => parse_number(text).map(Bound::Included),
    };
    bound.ok_or_else(|| CmdError::new(format!("Bad {side} range: {}", CmdError::excerpt(text))))
}
