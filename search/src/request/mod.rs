//! The commands that read an index, with their parsed arguments. Only a shard can parse the query itself, because that
//! needs the schema.

mod aggregate;
mod highlight;
mod hybrid;
mod options;
mod restrictions;
mod search;
mod selection;

use quorate_keyspace::{Args, CmdError};

pub(crate) use self::aggregate::Aggregation;
pub use self::aggregate::CursorOptions;
pub(crate) use self::hybrid::{Fusion, Hybrid, VectorSearch};
pub(crate) use self::restrictions::Restriction;
pub(crate) use self::search::{Returned, Search};
pub(crate) use self::selection::{DialectNumber, Selection};

/// Maximum size of all arguments together, and their maximum number.
const MAX_BYTES: usize = 16 << 20;
const MAX_ARGUMENTS: usize = 64 << 10;

/// A command that reads an index.
#[derive(Debug)]
pub struct Request {
    arguments: Vec<Vec<u8>>,
    user: Option<Vec<u8>>,
    pub(crate) kind: Kind,
    /// FT.PROFILE: the reply also reports the stages of the query.
    pub(crate) is_profiled: bool,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Search(Search),
    Aggregate(Aggregation),
    Hybrid(Box<Hybrid>),
    /// The tree of a query. The options and steps that do not change the tree are ignored.
    Explain(Selection, Explanation),
    /// With a timeout, FT.INFO waits for a complete index like a query. Only a session can add one.
    Info {
        timeout_ms: Option<u64>,
    },
    /// The tags of this field.
    TagValues(Vec<u8>),
    /// Some keys of the index, which FT.DROPINDEX deletes.
    Keys,
}

/// The form of the reply that explains a query.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Explanation {
    /// FT.EXPLAIN
    Text,
    /// FT.EXPLAINCLI
    Lines,
}

impl Kind {
    /// Parses the arguments of FT.PROFILE after the index.
    fn profiled(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let command = args.next()?.to_ascii_lowercase();
        // It shortens lists that Quorate's profiles do not have.
        args.keyword("limited");
        if !args.keyword("query") {
            return Err(CmdError::fixed("The QUERY keyword is expected"));
        }

        match command.as_slice() {
            b"search" => Search::parse(args).map(Self::Search),
            b"hybrid" => Hybrid::parse(args).map(Box::new).map(Self::Hybrid),
            b"aggregate" => match Aggregation::parse(args)? {
                Aggregation { cursor: Some(_), .. } => Err(CmdError::fixed("FT.PROFILE does not support cursor")),
                aggregation => Ok(Self::Aggregate(aggregation)),
            },
            _ => Err(CmdError::fixed("No `SEARCH`, `AGGREGATE`, or `HYBRID` provided")),
        }
    }

    /// Parses the arguments of FT.EXPLAIN after the index. They can be those of FT.SEARCH or of FT.AGGREGATE.
    fn explained(args: &mut Args<'_>, form: Explanation) -> Result<Self, CmdError> {
        let selection = match Search::parse(&mut args.clone()) {
            Ok(search) => search.selection,
            Err(error) => Aggregation::parse(args).map_err(|_| error)?.selection,
        };
        Ok(Self::Explain(selection, form))
    }

    /// Its query, or that for the text in FT.HYBRID.
    pub(crate) fn selection(&self) -> Option<&Selection> {
        match self {
            Self::Search(search) => Some(&search.selection),
            Self::Aggregate(aggregation) => Some(&aggregation.selection),
            Self::Hybrid(hybrid) => Some(&hybrid.aggregation.selection),
            Self::Explain(selection, _) => Some(selection),
            Self::Info { .. } | Self::TagValues(_) | Self::Keys => None,
        }
    }
}

impl Request {
    /// Parses a command that reads an index. For FT.DROPINDEX, the request asks each shard for some of the index's
    /// keys. Each shard checks that the `user` may use the index; `None` stands for a user without restrictions.
    ///
    /// # Errors
    /// The reply, if the arguments are invalid.
    pub fn parse(arguments: &[&[u8]], user: Option<&[u8]>) -> Result<Self, CmdError> {
        let bytes = || arguments.iter().map(|argument| argument.len()).sum::<usize>();
        if arguments.len() > MAX_ARGUMENTS || bytes() > MAX_BYTES {
            return Err(CmdError::fixed(
                "ERR a query can have 65536 arguments, and 16 MB in all; send several smaller ones",
            ));
        }

        let mut args = Args::new(arguments, 0);
        let command = args.next()?.to_ascii_lowercase();
        args.next()?;
        let kind = match command.as_slice() {
            b"ft.search" => Kind::Search(Search::parse(&mut args)?),
            b"ft.aggregate" => Kind::Aggregate(Aggregation::parse(&mut args)?),
            b"ft.hybrid" => Kind::Hybrid(Box::new(Hybrid::parse(&mut args)?)),
            b"ft.profile" => Kind::profiled(&mut args)?,
            b"ft.explain" => Kind::explained(&mut args, Explanation::Text)?,
            b"ft.explaincli" => Kind::explained(&mut args, Explanation::Lines)?,
            b"ft.info" => {
                let timeout_ms = args.keyword("timeout").then(|| options::count(&mut args, "TIMEOUT")).transpose()?;
                Kind::Info { timeout_ms: timeout_ms.map(|timeout_ms| timeout_ms as u64) }
            }
            b"ft.tagvals" => Kind::TagValues(args.next()?.to_vec()),
            b"ft.dropindex" | b"ft._dropindexifx" => Kind::Keys,
            _ => return Err(CmdError::unknown_command(arguments)),
        };

        let arguments = arguments.iter().map(|argument| argument.to_vec()).collect();
        Ok(Self { arguments, user: user.map(<[u8]>::to_vec), kind, is_profiled: command == b"ft.profile" })
    }

    /// The arguments from which it was parsed.
    pub fn arguments(&self) -> &[Vec<u8>] {
        &self.arguments
    }

    /// The user with which it was parsed.
    pub fn user(&self) -> Option<&[u8]> {
        self.user.as_deref()
    }

    /// The name or the alias of its index.
    pub fn index(&self) -> &[u8] {
        &self.arguments[1]
    }

    /// Its `TIMEOUT`, unless that is 0.
    pub fn timeout_ms(&self) -> Option<u64> {
        if let Kind::Info { timeout_ms } = self.kind { timeout_ms } else { self.kind.selection()?.timeout_ms }
    }

    /// Its `WITHCURSOR`.
    pub fn cursor(&self) -> Option<CursorOptions> {
        if let Kind::Aggregate(aggregation) = &self.kind { aggregation.cursor } else { None }
    }

    /// The reply if its index does not exist. Libraries compare these texts, which differ between the commands.
    pub fn unknown_index(&self) -> CmdError {
        match self.kind {
            Kind::Search(_) | Kind::Aggregate(_) | Kind::Hybrid(_) | Kind::Explain(..) => {
                CmdError::new(format!("{}: no such index", CmdError::excerpt(self.index())))
            }
            Kind::Info { .. } => CmdError::fixed("Unknown index name"),
            Kind::TagValues(_) | Kind::Keys => CmdError::fixed("Unknown Index name"),
        }
    }

    /// Whether a client sees documents or their number in its reply, so that all shards must answer for one instant.
    pub fn shows_documents(&self) -> bool {
        !matches!(self.kind, Kind::Explain(..) | Kind::Keys)
    }

    /// Whether it has to wait for the end of a rescan.
    pub fn needs_complete_index(&self) -> bool {
        !matches!(self.kind, Kind::Info { timeout_ms: None } | Kind::Explain(..))
    }
}
