//! The options that FT.SEARCH, FT.AGGREGATE and FT.HYBRID share.

use quorate_keyspace::args::is;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{Args, CmdError};

use super::options::{MAX_FIELDS, bad_arguments, count, list, property, value};
use super::restrictions::Restriction;
use crate::query::scoring::Scorer;
use crate::query::{Dialect, QueryText};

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
