//! The syntax of the conditions of EXEC. `IFREV` is Quorate's own, and the others are those of Valkey 9.2.

use quorate_keyspace::args::is;
use quorate_keyspace::base::condition::Condition;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::spec::{Arg, KeyAt, KeySpec, key};

/// A condition reveals something about its key, so it needs the permission to read it.
const KEY_FLAGS: u32 = key::RO | key::ACCESS;

pub(super) const KEYS: &[KeySpec] = &[KeySpec::unknown(KEY_FLAGS).notes("Each condition has one key.")];

const KEY: Arg = Arg::key("key", 0);

pub(super) const ARGS: &[Arg] = &[Arg::one_of(
    "condition",
    &[
        Arg::block("ifeq", &[KEY, Arg::string("value")]).token("IFEQ"),
        Arg::block("ifne", &[KEY, Arg::string("value")]).token("IFNE"),
        Arg::block("ifrev", &[KEY, Arg::int("revision")]).token("IFREV"),
        Arg::key("missing-key", 0).token("NX").display("key"),
        Arg::key("existing-key", 0).token("XX").display("key"),
    ],
)
.optional()
.multiple()];

/// One condition of a request.
pub(crate) struct Parsed<'a> {
    /// The position of its key among the arguments.
    pub(crate) key_at: usize,
    pub(crate) condition: Condition<'a>,
}

/// Parses the whole request of an EXEC. `None` if a condition is unknown or incomplete, or if a revision is invalid.
pub(crate) fn parse<'a>(request: &[&'a [u8]]) -> Option<Vec<Parsed<'a>>> {
    let mut parsed = Vec::new();
    let mut rest = request.get(1..)?;

    while !rest.is_empty() {
        let key_at = request.len() - rest.len() + 1;
        let (condition, length) = match *rest {
            [word, _, ..] if is(word, "nx") => (Condition::MISSING, 2),
            [word, _, ..] if is(word, "xx") => (Condition::Exists, 2),
            [word, _, value, ..] if is(word, "ifeq") => (Condition::Equals(value), 3),
            [word, _, value, ..] if is(word, "ifne") => (Condition::Differs(value), 3),
            [word, _, revision, ..] if is(word, "ifrev") => {
                let revision = u64::try_from(parse_int(revision)?).ok()?;
                (Condition::HasRevision(revision), 3)
            }
            _ => return None,
        };
        parsed.push(Parsed { key_at, condition });
        rest = &rest[length..];
    }
    Some(parsed)
}

/// The keys of the conditions. A request with a syntax error has none, because it looks at none.
pub(super) fn find_keys(request: &[&[u8]]) -> Option<Vec<KeyAt>> {
    let conditions = parse(request).unwrap_or_default();
    Some(conditions.iter().map(|parsed| (parsed.key_at, KEY_FLAGS)).collect())
}
