//! Fields of a command's row that select special handling outside its handler.

/// How the change log records a write without [`REPEATABLE`](super::flag::REPEATABLE).
#[derive(Clone, Copy, Debug)]
pub enum Record {
    /// As the new values of the keys that it writes. Commands on streams and scripts are recorded unchanged.
    Values,
    /// Unchanged if the function accepts its arguments (the name first), and otherwise like `Values`.
    RepeatableIf(fn(&[&[u8]]) -> bool),
    /// As the non-blocking command, with the one key from which it has popped.
    Pop,
    /// As the non-blocking command, without the timeout in its first argument.
    TimeoutFirst,
    /// As the non-blocking command, without the timeout in its last argument.
    TimeoutLast,
    /// As the new expiry of its key.
    Expiry,
    /// As the new value and expiry of the hash field in its second argument.
    Field,
    /// As the new values and expiries of the hash fields after FIELDS, each of which precedes a value.
    Fields,
    /// As the new expiries of the hash fields after FIELDS.
    FieldExpiries,
    /// As the new values of the keys after STORE and STOREDIST.
    Destinations,
    /// With its payload of libraries under the version of Redis 7.0.
    Libraries,
}

/// How a command runs in a tenant with several shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharding {
    /// In one piece, on the keys that it names.
    Keys,
    /// Each shard runs it for its own keys. The number counts the arguments for each key. Each shard also gets those
    /// after the last key.
    Split(usize, Join),
    /// Split in that way only in the stream of a link, whose source has already checked the command's condition.
    SplitInLinks(usize),
    /// Like `Keys`, but it moves one element between two lists, so a copy of their ends is enough.
    ListEnds,
    /// It reads a whole database, so each shard runs it.
    Database(Join),
    /// In the shard that the cursor in its first argument names.
    Cursor,
    /// It also reads the keys that its BY and GET patterns name.
    Patterns,
    /// In the shard of the slot that follows the subcommand.
    SlotArgument,
    /// In the shard of the hash tag in its cursor.
    TaggedCursor,
    /// As the subcommand of DEBUG in its first argument requires.
    Debug,
}

/// How the replies of several shards become that of one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Join {
    /// They are alike.
    First,
    /// The sum of integers.
    Sum,
    /// Arrays whose elements have no order.
    Union,
    /// Any that is not null.
    Any,
    /// Arrays with one element for each key.
    Elements,
}

/// Which blocking calls a write can wake, for work estimates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakes {
    /// The calls that wait for its keys; none if it is a command on streams.
    Pops,
    /// The readers of its stream.
    Readers,
    /// Calls for any key, or with a value of any size that each call returns.
    Any,
}

/// Where a handler finds keys that the key specs miss, because these stop at the first occurrence of a keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keywords {
    /// Nowhere.
    First,
    /// After each STORE or STOREDIST, of which the last counts.
    Repeated,
    /// After GROUP and the names of a group and a consumer, which may look like keywords.
    AfterGroup,
}

/// Where a blocking command pops, so that the elements of an undelivered reply can be put back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pop {
    /// At the left end of a list.
    Left,
    /// At the right end of a list.
    Right,
    /// At the end of a list that the argument after its keys names.
    Chosen,
    /// In a sorted set.
    Scored,
}
