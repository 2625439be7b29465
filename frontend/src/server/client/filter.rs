//! The filters of CLIENT KILL and CLIENT LIST: those of Redis, and those that Valkey has added.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::acl::Users;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use tokio::time::Instant;

use super::parse_yes_no;
use crate::connection::registry::{Client, ClientView, Clients};

/// The letters that Redis and Valkey use in the field `flags`.
const FLAGS: &[u8] = b"ABEIMNOPRSTUbcdeirtux";
const INVALID_ID: CmdError = CmdError::fixed("ERR Invalid client ID");

/// A condition on a connection.
enum Condition {
    Id(BTreeSet<i64>),
    Addr(Bytes),
    LocalAddr(Bytes),
    Ip(Bytes),
    User(Bytes),
    Name(Bytes),
    LibName(Bytes),
    LibVersion(Bytes),
    Db(i64),
    /// It has all of these flags.
    Flags(BTreeSet<u8>),
    HasSubscriptions(bool),
    /// It was opened at least this many seconds ago.
    Age(u64),
    /// Its last command was at least this many seconds ago.
    Idle(u64),
    FollowsRedirects,
    /// A result that holds for all connections, because none is a replica or a master.
    Constant(bool),
}

impl Condition {
    /// Parses a filter with one value. `name` is in lower case and without `not-`.
    fn parse(name: &str, is_negated: bool, value: &Bytes, users: &Users, databases: u16) -> Result<Self, CmdError> {
        let shown = || String::from_utf8_lossy(value);
        let whole_name = || format!("{}{}", if is_negated { "NOT-" } else { "" }, name.to_uppercase());
        let number = |name: &str| {
            parse_int(value).ok_or_else(|| CmdError::new(format!("ERR {name} is not an integer or out of range")))
        };
        let seconds = || match number(name)? {
            ..=0 => Err(CmdError::new(format!("ERR {name} should be greater than 0"))),
            seconds => Ok(seconds.unsigned_abs()),
        };
        let letters = |known: &[u8]| {
            if value.iter().all(|letter| known.contains(letter)) {
                return Ok(value.iter().copied().collect::<BTreeSet<u8>>());
            }
            let filter = if is_negated { whole_name() } else { "provided".to_owned() };
            Err(CmdError::new(format!("ERR Unknown {name} found in the {filter} filter: {}", shown())))
        };
        Ok(match name {
            "addr" => Self::Addr(value.clone()),
            "laddr" => Self::LocalAddr(value.clone()),
            "ip" => Self::Ip(value.clone()),
            "user" if users.get(value).is_some() => Self::User(value.clone()),
            "user" => return Err(CmdError::new(format!("ERR No such user '{}'", shown()))),
            "name" => Self::Name(value.clone()),
            "lib-name" => Self::LibName(value.clone()),
            "lib-ver" => Self::LibVersion(value.clone()),
            "db" => match number(&whole_name())? {
                db if (0..i64::from(databases)).contains(&db) => Self::Db(db),
                _ => {
                    let (name, last) = (whole_name(), databases - 1);
                    return Err(CmdError::new(format!("ERR {name} number should be between 0 and {last}")));
                }
            },
            "flags" => Self::Flags(letters(FLAGS)?),
            "capa" if letters(b"r")?.is_empty() => Self::Constant(true),
            "capa" => Self::FollowsRedirects,
            "type" => match &value.to_ascii_lowercase()[..] {
                b"normal" => Self::HasSubscriptions(false),
                b"pubsub" => Self::HasSubscriptions(true),
                b"master" | b"primary" | b"replica" | b"slave" => Self::Constant(false),
                _ => return Err(CmdError::new(format!("ERR Unknown client type '{}'", shown()))),
            },
            "maxage" if !is_negated => Self::Age(seconds()?),
            "idle" if !is_negated => Self::Idle(seconds()?),
            _ => return Err(CmdError::SYNTAX),
        })
    }

    fn holds(&self, client: &Client, view: &ClientView, now: Instant) -> bool {
        // A client that has not set a text matches none.
        let is = |text: &str, wanted: &Bytes| !text.is_empty() && text.as_bytes() == &wanted[..];
        match self {
            Self::Id(ids) => ids.contains(&client.id.cast_signed()),
            Self::Addr(addr) => is(&client.addr.to_string(), addr),
            Self::LocalAddr(addr) => is(&client.local.to_string(), addr),
            Self::Ip(ip) => is(&client.addr.ip().to_string(), ip),
            Self::User(user) => is(&view.user, user),
            Self::Name(name) => is(&view.name, name),
            Self::LibName(name) => is(&view.lib_name, name),
            Self::LibVersion(version) => is(&view.lib_ver, version),
            Self::Db(db) => i64::from(view.db) == *db,
            Self::Flags(wanted) => wanted.is_subset(&client.flags(view).bytes().collect()),
            Self::HasSubscriptions(wanted) => (view.subscriptions != [0; 3]) == *wanted,
            Self::Age(seconds) => now.duration_since(client.since).as_secs() >= *seconds,
            Self::Idle(seconds) => now.duration_since(view.active).as_secs() >= *seconds,
            Self::FollowsRedirects => view.follows_redirects,
            Self::Constant(holds) => *holds,
        }
    }
}

/// The command that a filter belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Kill,
    List,
}

/// Selects the connections that meet all conditions.
#[derive(Default)]
pub(super) struct Filter {
    /// ID, in the order of the arguments.
    ids: Option<Vec<i64>>,
    /// The other conditions by their names and whether they are negated. A repeated filter replaces the earlier one.
    conditions: BTreeMap<(String, bool), Condition>,
    skip_me: bool,
}

impl Filter {
    /// The old form of CLIENT KILL.
    pub(super) fn of_addr(addr: &Bytes) -> Self {
        Self { conditions: [(("addr".to_owned(), false), Condition::Addr(addr.clone()))].into(), ..Self::default() }
    }

    pub(super) fn parse(args: &[Bytes], purpose: Purpose, users: &Users, databases: u16) -> Result<Self, CmdError> {
        let mut filter = Self { skip_me: purpose == Purpose::Kill, ..Self::default() };
        let mut rest = args;
        while let [word, value, ..] = rest {
            let word = String::from_utf8_lossy(word).to_ascii_lowercase();
            let (name, is_negated) = word.strip_prefix("not-").map_or((&word[..], false), |name| (name, true));
            let mut values = 1;
            let condition = match (name, is_negated) {
                ("id", _) => {
                    let ids = parse_ids(&rest[1..], purpose)?;
                    values = ids.len();
                    if is_negated {
                        Some(Condition::Id(ids.into_iter().collect()))
                    } else {
                        filter.ids = Some(ids);
                        None
                    }
                }
                ("skipme", false) => {
                    filter.skip_me = parse_yes_no(value, "yes", "no")?;
                    None
                }
                _ => Some(Condition::parse(name, is_negated, value, users, databases)?),
            };
            filter.conditions.extend(condition.map(|condition| ((name.to_owned(), is_negated), condition)));
            rest = &rest[1 + values..];
        }
        if rest.is_empty() { Ok(filter) } else { Err(CmdError::SYNTAX) }
    }

    /// The ids that the filter names, and that no connection of this member has.
    pub(super) fn unknown_ids(&self, clients: &Clients) -> BTreeSet<u64> {
        let unknown = self.ids.iter().flatten().filter(|id| clients.get(**id).is_none());
        unknown.filter_map(|id| u64::try_from(*id).ok()).collect()
    }

    /// The connections that match. `me` is the id of the caller.
    pub(super) fn select(&self, clients: &Clients, me: u64, now: Instant) -> Vec<Arc<Client>> {
        // Unlike in Redis, a repeated id has no effect: a short request must not need an endless reply.
        let mut seen = BTreeSet::new();
        let mut found = match &self.ids {
            Some(ids) => ids.iter().filter(|id| seen.insert(**id)).filter_map(|id| clients.get(*id)).collect(),
            None => clients.list(),
        };
        found.retain(|client| {
            let view = client.view();
            !(client.is_killed() || self.skip_me && client.id == me)
                && self.conditions.iter().all(|((_, is_negated), test)| test.holds(client, &view, now) != *is_negated)
        });
        found
    }
}

/// Parses the ids at the start of the arguments: at least one.
fn parse_ids(args: &[Bytes], purpose: Purpose) -> Result<Vec<i64>, CmdError> {
    let ids: Vec<i64> = args.iter().map_while(|id| parse_int(id)).collect();
    match purpose {
        // A single word after the ids cannot be a filter.
        Purpose::List if ids.is_empty() || args.len() == ids.len() + 1 => Err(INVALID_ID),
        Purpose::Kill if ids.is_empty() || ids.iter().any(|id| *id < 1) => {
            Err(CmdError::fixed("ERR client-id should be greater than 0"))
        }
        _ => Ok(ids),
    }
}
