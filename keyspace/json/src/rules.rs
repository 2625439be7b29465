//! The results, prices and limits that depend on the feature level, or on the server that first ran a command.
//!
//! Invariant: nothing changes for [`Rules::Original`], because old log entries replay with it.

use crate::error::Error;

/// A replayed command has already succeeded elsewhere, and a refusal would stop its link. So its limits are this many
/// times higher.
const REPLAY_FACTOR: usize = 16;

/// How a command reads its paths, and what it may spend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rules {
    /// Feature level 6: strings in filters keep their backslashes, and patterns know only the letters of ASCII.
    Original,
    /// A client's command from feature level 7 on.
    Revised,
    /// A command from Quorate's change log, which has the results of [`Rules::Original`].
    ReplayOriginal,
    /// A command from Redis before 8.10, where a malformed pattern matches nothing, and so does one with a backslash or
    /// a quote.
    ReplayOlderRedis,
    /// A command from a later Redis, where only a malformed pattern matches nothing.
    ReplayRedis,
}

/// Work, in nanoseconds of an optimized build on a typical machine.
pub(crate) struct Prices {
    /// Starts a scan of the text.
    pub(crate) scan: usize,
    /// Passes a bracket or a comma. Any byte also costs 1.
    pub(crate) mark: usize,
    /// Enters a condition of a filter, or a group of them.
    pub(crate) condition: usize,
    /// Passes a page by its shape.
    pub(crate) page: usize,
    /// Copies a byte.
    pub(crate) copy: usize,
    /// Takes a step of a path.
    pub(crate) step: usize,
    /// Keeps or drops a candidate for a match.
    pub(crate) candidate: usize,
    /// Puts a member into a map.
    pub(crate) member: usize,
}

/// A limit that a command can reach.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    Work,
    /// With the number that is allowed.
    Matches(usize),
    /// With the size that is allowed.
    ResultBytes(usize),
}

impl Rules {
    /// The work that a command may spend, if its documents and arguments have this size.
    pub fn work_limit(self, bytes: usize) -> usize {
        match self {
            Self::Original => (4 << 20) + 200 * bytes,
            _ => self.factor() * (2_000_000_000 + 50 * bytes),
        }
    }

    /// The most values that a step of a path may yield in a document of this size. Each takes memory.
    pub(crate) fn match_limit(self, bytes: usize) -> usize {
        let further = match self {
            Self::Original => 0,
            Self::Revised => (bytes / 8).min(4 << 20),
            // No document has more values.
            _ => bytes / 2,
        };
        (1 << 20) + further
    }

    /// The most bytes that a command may build in total from input of this size.
    pub(crate) fn build_limit(self, bytes: usize) -> usize {
        match self {
            // Its limit of work is low enough to bound the memory.
            Self::Original => usize::MAX,
            _ => self.factor() * (16 << 20) + 32 * bytes,
        }
    }

    fn factor(self) -> usize {
        if self == Self::Revised { 1 } else { REPLAY_FACTOR }
    }

    pub(crate) fn prices(self) -> &'static Prices {
        match self {
            Self::Original => {
                &Prices { scan: 30, mark: 0, condition: 0, page: 10, copy: 8, step: 1, candidate: 30, member: 0 }
            }
            _ => &Prices { scan: 20, mark: 4, condition: 6, page: 30, copy: 1, step: 30, candidate: 10, member: 100 },
        }
    }

    /// Whether paths have the meaning that they had at feature level 6.
    pub(crate) fn has_original_paths(self) -> bool {
        matches!(self, Self::Original | Self::ReplayOriginal)
    }

    #[cold]
    pub(crate) fn exceeded(self, limit: Limit) -> Error {
        let what = match (self, limit) {
            (Self::Original, _) => "the path needs too much work on this document".to_owned(),
            (_, Limit::Work) => {
                let factor = self.factor();
                format!(
                    "the command exceeds the work limit of JSON, about {} s plus {} ms for each MB",
                    2 * factor,
                    50 * factor
                )
            }
            (_, Limit::Matches(most)) => format!("the path exceeds the limit of {most} matches in this document"),
            (_, Limit::ResultBytes(most)) => format!("the result exceeds the limit of {most} bytes for this document"),
        };
        Error(format!("ERR {what}; nothing was changed. Use a narrower path"))
    }
}
