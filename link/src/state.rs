//! The replicated state of a link, and the units that change it.

use bytes::Bytes;
use quorate_keyspace::entry::encode_link_unit;
use quorate_keyspace::error::{CmdError, ErrorCode};
use quorate_keyspace::keyspace::link::{ROUTED_BYTES, prefix_len};
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{Link, LinkStep, level};
use quorate_shard::shard::executor::{ExecError, Executor, Refusal};
use quorate_shard::tenant::{LinkCommands, LinkOutcome, Router};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::input::Sink;

/// Maximum size of the commands in one unit.
pub const UNIT_BYTES: usize = 4 << 20;

/// The id of a new link. It is never 0, and fits into a JSON number.
pub fn link_id(random: u64) -> u64 {
    random >> 11 | 1
}

/// [`Link::description`], in JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Description {
    /// The addresses that the operator has given.
    pub(crate) sources: Vec<String>,
    pub(crate) has_credentials: bool,
    pub(crate) skips_unsupported: bool,
    /// The number of keys that the last load has skipped.
    pub(crate) skipped_keys: u64,
    /// See [`Origin::scan_rate`](crate::links::Origin::scan_rate).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scan_rate: Option<u32>,
    /// One for each position.
    pub(crate) shards: Vec<Shard>,
}

/// A server with its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Shard {
    /// The one to replicate comes first.
    pub(crate) nodes: Vec<String>,
    /// First and last slots; empty unless the source is a cluster. There, only the first shard always has some.
    pub(crate) slots: Vec<(u16, u16)>,
    /// The id of the master in its cluster.
    pub(crate) id: String,
    /// The replication id.
    pub(crate) history: String,
}

impl Shard {
    /// Also true if the shard has no slots.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        let slot = quorate_keyspace::slot_of(key);
        self.slots.is_empty() || self.slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
    }
}

impl Description {
    pub(crate) fn is_cluster(&self) -> bool {
        self.shards.first().is_some_and(|shard| !shard.slots.is_empty())
    }

    /// Whether this error of a load only means that a key was on its way between two masters.
    pub(crate) fn is_move(&self, error: &str) -> bool {
        self.is_cluster() && error.ends_with(CmdError::DUPLICATE_KEY.reason())
    }

    pub(crate) fn of(link: &Link) -> Self {
        serde_json::from_slice(link.description_text()).unwrap_or_default()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl From<ExecError> for Error {
    fn from(error: ExecError) -> Self {
        match error {
            ExecError::NotDone(Refusal::Invalid(why)) => Self::Fatal(why),
            error => Self::Temporary(error.to_string()),
        }
    }
}

/// Writes the units of a link, one after the other.
pub(crate) struct Writer<'a> {
    pub(crate) router: &'a Router,
    pub(crate) id: u64,
    pub(crate) version: u64,
    /// The position that commands advance.
    pub(crate) shard: usize,
}

impl<'a> Writer<'a> {
    pub(crate) fn of(router: &'a Router, link: &Link) -> Self {
        Self { router, id: link.id, version: link.version, shard: 0 }
    }

    fn check_memory(&self) -> Result<()> {
        let is_full = |group: &Executor| !group.engine().has_memory();
        let has_full_shard =
            self.router.routes().is_some_and(|routes| routes.shards().iter().any(|(shard, _)| is_full(shard)));
        if is_full(self.router.primary()) || has_full_shard {
            let has_quota = self.router.primary().engine().memory().shard_sizes().is_some();
            let or_quota = if has_quota { ", or the tenant's with 'quorate tenant set'" } else { "" };
            return Err(Error::Fatal(format!(
                "the group has reached maxmemory or memory-limit: raise it on all members{or_quota}"
            )));
        }
        Ok(())
    }

    /// Takes a step, and returns the reply to its last unit ([`encode_link_unit`]).
    pub(crate) async fn attempt(&self, step: &LinkStep<'_>) -> Result<i64> {
        if matches!(step, LinkStep::Commands { .. }) {
            self.check_memory()?;
        }
        let reply = match *step {
            LinkStep::Commands { shard, is_partial: false, bytes } => self.commands(shard, bytes).await?,
            _ => self.router.change_metadata(encode_link_unit(self.id, self.version, step)).await?.concat().into(),
        };
        let text = String::from_utf8_lossy(reply.trim_ascii_end());
        match CmdError::of_reply(&reply).as_ref().map(CmdError::code) {
            Some(ErrorCode::TryAgain(why)) => Err(Error::Temporary(why.to_owned())),
            Some(ErrorCode::Invalid(why)) => Err(Error::Fatal(why.to_owned())),
            _ => parse_int(&text.as_bytes()[1..]).ok_or_else(|| Error::Fatal(text.into_owned())),
        }
    }

    /// Stops the link before a command that fails.
    async fn commands(&self, shard: usize, bytes: &[u8]) -> Result<Bytes> {
        let mut rest = LinkCommands { id: self.id, version: self.version, shard, bytes: Bytes::copy_from_slice(bytes) };
        let (mut link, why) = loop {
            match Box::pin(self.router.send_link_commands(&rest)).await? {
                LinkOutcome::Reply(reply) => return Ok(reply),
                LinkOutcome::Advanced(size) => {
                    (rest.version, rest.bytes) = (rest.version + 1, rest.bytes.slice(size..))
                }
                LinkOutcome::Failed(link, why) => break (link, why),
            }
        };
        #[cfg(madsim)]
        if mutants::on(Mutant::PartRepeatedAfterResume) {
            link.positions[shard].offset -= (bytes.len() - rest.bytes.len()) as u64;
        }
        (link.error, link.failed_shard, link.skips) = (why.clone(), shard as u64 + 1, false);
        set_error(self.router, link).await?;
        Err(Error::Fatal(why))
    }

    pub(crate) async fn step(&mut self, step: &LinkStep<'_>) -> Result<()> {
        #[cfg(madsim)]
        if mutants::on(Mutant::LinkPositionIgnored) && self.version % 10 == 9 {
            // Like a retry after a lost reply.
            self.version = self.attempt(step).await?.unsigned_abs();
        }
        let version = u64::try_from(self.attempt(step).await?).ok().filter(|version| *version > 0);
        self.version = version.ok_or_else(changed)?;
        Ok(())
    }
}

fn changed() -> Error {
    Error::Temporary("the link has changed meanwhile".into())
}

/// Replaces the link by one with another error. That ends the leader's task, so a task of its own completes the
/// transaction.
pub(crate) async fn set_error(router: &Router, link: Link) -> Result<()> {
    let (router, version) = (router.clone(), link.version);
    let unit = encode_link_unit(link.id, version, &LinkStep::Set(link));
    let reply =
        quorate_raft::spawn(async move { router.change_metadata(unit).await }).await.map_err(|_| changed())??;
    (reply.concat() == format!(":{}\r\n", version + 1).as_bytes()).then_some(()).ok_or_else(changed)
}

impl Sink for Writer<'_> {
    async fn send(&mut self, commands: &[u8]) -> Result<()> {
        let is_routed = self.router.routes().is_some() && self.router.level() >= level::ROUTED_LINKS;
        let units: Vec<_> =
            if is_routed { cut(commands, ROUTED_BYTES).collect() } else { pieces(commands, UNIT_BYTES).collect() };
        for (is_partial, bytes) in units {
            self.step(&LinkStep::Commands { shard: self.shard, is_partial, bytes }).await?;
        }
        Ok(())
    }
}

/// Cuts the commands of an import into the bytes of units, each with whether the rest of a command follows.
pub fn units(commands: &[u8]) -> impl Iterator<Item = (bool, &[u8])> + Send {
    cut(commands, UNIT_BYTES)
}

/// Cuts between commands where it can, because only whole ones can be routed to their shards.
fn cut(mut commands: &[u8], limit: usize) -> impl Iterator<Item = (bool, &[u8])> + Send {
    let next = move || commands.split_off(..prefix_len(commands, limit)).filter(|whole| !whole.is_empty());
    let mut units = Vec::new();
    for whole in std::iter::from_fn(next) {
        units.extend(pieces(whole, if whole.len() > limit { UNIT_BYTES } else { limit }));
    }
    units.into_iter()
}

fn pieces(commands: &[u8], size: usize) -> impl Iterator<Item = (bool, &[u8])> {
    let count = commands.len().div_ceil(size);
    (1..=count).map(move |nth| nth < count).zip(commands.chunks(size))
}
