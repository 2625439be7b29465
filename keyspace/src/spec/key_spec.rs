//! Rules for finding the keys in a command's arguments.

/// Where the search for keys starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// At this argument.
    Index(i32),
    /// After this word, searched from an argument on (negative: backwards from the end).
    Keyword(&'static str, i32),
    /// Unknown without special knowledge of the command.
    Unknown,
}

/// How to find the keys from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Find {
    /// Up to `last` (relative to the first key; negative: from the end), every `step`-th argument. A `limit` n > 1 uses
    /// only the first n-th of the rest.
    Range {
        /// The last key, relative to the first.
        last: i32,
        /// The distance between keys.
        step: i32,
        /// See above; 0 and 1 mean none.
        limit: i32,
    },
    /// The number of keys is at `count` and the first key at `first`, both relative to the start.
    Count {
        /// Position of the number of keys.
        count: i32,
        /// Position of the first key.
        first: i32,
        /// The distance between keys.
        step: i32,
    },
    /// Unknown without special knowledge of the command.
    Unknown,
}

/// A rule that finds keys in the arguments.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// [`key`](super::key) bits.
    pub flags: u32,
    /// Where to start.
    pub begin: Begin,
    /// How to continue.
    pub find: Find,
    /// A note, or nothing.
    pub notes: &'static str,
}

impl KeySpec {
    /// One key in the first argument.
    pub const fn one(flags: u32) -> Self {
        Self::at(1, flags)
    }

    /// One key in this argument.
    pub const fn at(index: i32, flags: u32) -> Self {
        Self::range(index, 0, 1, flags)
    }

    /// Keys from `first` to `last` (relative to the first; negative: from the end), every `step`-th argument.
    pub const fn range(first: i32, last: i32, step: i32, flags: u32) -> Self {
        Self { flags, begin: Begin::Index(first), find: Find::Range { last, step, limit: 0 }, notes: "" }
    }

    /// A number of keys at argument `index`, followed by the keys.
    pub const fn counted(index: i32, flags: u32) -> Self {
        Self { flags, begin: Begin::Index(index), find: Find::Count { count: 0, first: 1, step: 1 }, notes: "" }
    }

    /// Keys that cannot be found without special knowledge of the command.
    pub const fn unknown(flags: u32) -> Self {
        Self { flags, begin: Begin::Unknown, find: Find::Unknown, notes: "" }
    }

    /// Adds a note.
    pub const fn notes(mut self, notes: &'static str) -> Self {
        self.notes = notes;
        self
    }
}

/// Index of a key in the arguments, and its [`key`](super::key) flags.
pub type KeyAt = (usize, u32);

/// Finds the keys of a call; `None` if the call is invalid.
pub type FindKeys = fn(&[&[u8]]) -> Option<Vec<KeyAt>>;

impl KeySpec {
    /// Whether it stands for one key, the first argument.
    #[inline]
    pub(crate) fn is_first_argument(&self) -> bool {
        matches!((self.begin, self.find), (Begin::Index(1), Find::Range { last: 0, .. }))
            && self.flags & crate::base::flags::key::NOT_KEY == 0
    }
}
