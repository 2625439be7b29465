//! The databases that a selector permits: Valkey's rules `alldbs`, `resetdbs` and `db=1,2`.

use std::collections::BTreeSet;

use super::{Denial, Request, RuleError};
use crate::base::args::is;
use crate::base::flags::{acl, flag};
use crate::base::number::parse_int;

/// Some of the databases. The numbers need not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Databases(BTreeSet<i64>);

impl Databases {
    /// Parses the part of a rule after `db=`.
    pub(super) fn parse(list: &[u8]) -> Result<Self, RuleError> {
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<u32>().ok().map(i64::from);
        list.split(|byte| *byte == b',').map(number).collect::<Option<_>>().map(Self).ok_or(RuleError::Syntax)
    }

    pub(super) fn rule(&self) -> Vec<u8> {
        let numbers: Vec<String> = self.0.iter().map(i64::to_string).collect();
        if numbers.is_empty() { b"resetdbs".to_vec() } else { format!("db={}", numbers.join(",")).into_bytes() }
    }

    /// Checks a call of a client that has selected `db`.
    pub(super) fn check(&self, db: u16, request: &Request<'_>) -> Result<(), Denial> {
        let args = request.args;
        let calls = |name: &str| is(args[0], name);
        // The handler rejects what is no number.
        let is_denied = |at: &usize| args.get(*at).and_then(|arg| parse_int(arg)).is_some_and(|n| !self.0.contains(&n));
        let (named, uses_selected) = match () {
            () if calls("flushall") => return Err(Denial::Database(0)),
            () if calls("select") => ((1..2).find(is_denied), false),
            () if calls("swapdb") => ((1..3).find(is_denied), false),
            () if calls("move") => ((2..3).find(is_denied), true),
            () if calls("copy") => ((4..args.len()).filter(|at| is(args[at - 1], "db")).find(is_denied), true),
            () if calls("cluster") => {
                (None, args.get(1).is_some_and(|sub| is(sub, "countkeysinslot") || is(sub, "getkeysinslot")))
            }
            () => {
                let has_keys = !request.keys.is_empty() || request.flags & flag::NO_MANDATORY_KEYS != 0;
                (None, has_keys || request.categories & (acl::KEYSPACE | acl::READ | acl::WRITE) != 0)
            }
        };
        let selected = (uses_selected && !self.0.contains(&db.into())).then_some(0);
        named.or(selected).map(Denial::Database).map_or(Ok(()), Err)
    }
}
