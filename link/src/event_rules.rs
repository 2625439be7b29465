//! The rules of the source's event streams, if the source is Quorate.
//!
//! Its change log has the entries of those streams, but no rules. So the link asks for the rules, keeps them in its
//! description, and creates them in the tenant just before it ends.

use std::collections::BTreeSet;
use std::iter::once;

use quorate_keyspace::entry::encode_admitted_unit;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{Admission, Proto, UnitHead, UnitKind};
use quorate_shard::tenant::Router;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::address::Credentials;
use crate::connection::{GREETING_TIMEOUT, Node, Reply, greet};
use crate::error::{Error, Result, shown};

const UNREADABLE: &str = "the source has event streams, whose rules the tenant does not get, because the link's user \
                          lacks +eventstream|list or +select";

/// The rules of a source. The names of the fields are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EventRules {
    rules: Vec<EventRule>,
    /// The link's user may not read them.
    is_unreadable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EventRule {
    db: u16,
    /// The arguments of `EVENTSTREAM CREATE`, which begin with the stream.
    arguments: Vec<Vec<u8>>,
}

impl EventRule {
    /// Reads an item of the reply to `EVENTSTREAM LIST`.
    fn of(db: u16, item: &Reply) -> Self {
        let mut arguments = Vec::new();
        for [name, value] in item.items().as_chunks().0 {
            match name.text() {
                "stream" => arguments.insert(0, value.bytes().to_vec()),
                "prefixes" | "events" if value.items().is_empty() => {}
                "prefixes" | "events" => {
                    let option = if name.text() == "prefixes" { "PREFIX" } else { "EVENTS" };
                    arguments.extend([option.into(), value.items().len().to_string().into_bytes()]);
                    arguments.extend(value.items().iter().map(|word| word.bytes().to_vec()));
                }
                "values" => arguments.extend((value.text() == "1").then(|| b"VALUES".to_vec())),
                _ => arguments.extend([name, value].map(|word| word.bytes().to_vec())),
            }
        }
        Self { db, arguments }
    }
}

impl EventRules {
    /// Asks a node of the source.
    pub(crate) async fn read(address: &str, credentials: &Credentials) -> Result<Self> {
        let late = |_| Error::Temporary(format!("{address} does not list its event streams"));
        timeout(GREETING_TIMEOUT, Self::list(address, credentials)).await.map_err(late)?
    }

    async fn list(address: &str, credentials: &Credentials) -> Result<Self> {
        let Node { mut connection, info } = greet(address, credentials).await?;
        if !info.is_quorate() {
            return Ok(Self::default());
        }

        let streams = connection.section("eventstreams").await?;
        let db_of = |line: &String| line.strip_prefix("db=")?.split(',').next()?.parse::<u16>().ok();
        let mut rules = Vec::new();
        for db in BTreeSet::from_iter(streams.fields.values().filter_map(db_of)) {
            let selected = if db == 0 { Reply::Null } else { connection.ask(&["SELECT", &db.to_string()]).await? };
            let listed = if selected.is_error() { selected } else { connection.ask(&["EVENTSTREAM", "LIST"]).await? };
            match listed {
                Reply::Error(error) if error.starts_with("NOPERM") => return Ok(Self { rules, is_unreadable: true }),
                Reply::Error(error) => return Err(Error::Temporary(format!("{address} answers with: {error}"))),
                list => rules.extend(list.items().iter().map(|item| EventRule::of(db, item))),
            }
        }
        Ok(Self { rules, is_unreadable: false })
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// A warning if some rules are unknown.
    pub(crate) fn warning(&self) -> Option<String> {
        self.is_unreadable.then(|| UNREADABLE.to_owned())
    }

    /// Creates the rules in the tenant. Returns a warning for each that it refuses.
    pub(crate) async fn create(&self, router: &Router) -> Result<Vec<String>> {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let mut warnings = Vec::new();
        for EventRule { db, arguments } in &self.rules {
            let call = [&[b"EVENTSTREAM".to_vec(), b"CREATE".to_vec()], &arguments[..]].concat();
            let unit = encode_admitted_unit(head, &Admission::MEMBER, once((*db, &call[..])));
            let refusal = match router.change_metadata(unit).await.map_err(Error::from) {
                Ok(reply) => CmdError::of_reply(&reply.concat()).map(|error| error.reason().to_owned()),
                Err(Error::Fatal(why)) => Some(why),
                Err(error) => return Err(error),
            };

            let command = shown(&call.join(&b' '));
            warnings.extend(refusal.map(|why| format!("the tenant refuses '{command}' in database {db}: {why}")));
        }
        Ok(warnings)
    }
}
