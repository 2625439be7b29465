//! Commits the units that change a link: its commands, and new values of its replicated state.
//!
//! Each unit names the id and the *version* of the link that it expects, and raises that version. So a repeated unit,
//! or one of a former leader, has no effect, and every command is applied exactly once.

use bytes::Bytes;
use quorate_keyspace::entry::encode_link_unit;
use quorate_keyspace::error::{CmdError, ErrorCode};
use quorate_keyspace::keyspace::link::ROUTED_BYTES;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::{Link, LinkStep, level};
use quorate_shard::shard::executor::{ExecError, Executor, Refusal};
use quorate_shard::tenant::{LinkCommands, LinkOutcome, Router};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::error::{Error, Result};
use crate::input::Sink;
use crate::state::{UNIT_BYTES, UnitCommands, cut_anywhere, cut_between_commands};

impl From<ExecError> for Error {
    fn from(error: ExecError) -> Self {
        match error {
            ExecError::NotDone(Refusal::Invalid(why)) => Self::Fatal(why),
            error => Self::Temporary(error.to_string()),
        }
    }
}

/// The result of a step that the keyspace has not rejected.
#[derive(Clone, Copy)]
pub(crate) enum StepOutcome {
    /// The step has raised the link to this version.
    Applied { version: u64 },
    /// The step had no effect, because the link has this other version.
    Outdated { version: u64 },
    /// No link has this id, for example because it has ended.
    NoLink,
}

impl StepOutcome {
    /// Decodes the reply to a unit of [`encode_link_unit`]. Unless it is an error, it is an integer: the new version,
    /// the negated present version if the step was outdated, or 0 without such a link.
    fn decode(reply: &Bytes) -> Result<Self> {
        match CmdError::of_reply(reply).as_ref().map(CmdError::code) {
            Some(ErrorCode::TryAgain(why)) => return Err(Error::Temporary(why.to_owned())),
            Some(ErrorCode::Invalid(why)) => return Err(Error::Fatal(why.to_owned())),
            _ => {}
        }

        let text = String::from_utf8_lossy(reply.trim_ascii_end());
        let number = parse_int(&text.as_bytes()[1..]).ok_or_else(|| Error::Fatal(text.into_owned()))?;
        let version = number.unsigned_abs();
        Ok(match number {
            1.. => Self::Applied { version },
            0 => Self::NoLink,
            ..0 => Self::Outdated { version },
        })
    }

    /// Returns the version that the link has now; 0 if there is no link.
    pub(crate) fn version(self) -> u64 {
        match self {
            Self::Applied { version } | Self::Outdated { version } => version,
            Self::NoLink => 0,
        }
    }
}

/// Commits the steps of a link, one after the other.
pub(crate) struct Writer<'a> {
    pub(crate) router: &'a Router,
    /// The id of the link.
    pub(crate) id: u64,
    /// The version of the link that the next step expects.
    pub(crate) version: u64,
    /// The index of the source's shard whose position the next commands advance.
    pub(crate) shard: usize,
}

impl<'a> Writer<'a> {
    /// Returns a writer that continues from this state of a link.
    pub(crate) fn of(router: &'a Router, link: &Link) -> Self {
        Self { router, id: link.id, version: link.version, shard: 0 }
    }

    /// Commits a step, and fails unless it has taken effect.
    pub(crate) async fn step(&mut self, step: &LinkStep<'_>) -> Result<()> {
        #[cfg(madsim)]
        if mutants::on(Mutant::LinkPositionIgnored) && self.version % 10 == 9 {
            // Like a retry after a lost reply.
            self.version = self.attempt(step).await?.version();
        }

        let StepOutcome::Applied { version } = self.attempt(step).await? else { return Err(link_changed()) };
        self.version = version;
        Ok(())
    }

    /// Commits a step, and returns the outcome of its last unit. The writer keeps its version.
    pub(crate) async fn attempt(&self, step: &LinkStep<'_>) -> Result<StepOutcome> {
        if matches!(step, LinkStep::Commands { .. }) {
            self.check_memory()?;
        }

        let reply = match *step {
            LinkStep::Commands { shard, is_partial: false, bytes } => self.route_commands(shard, bytes).await?,
            _ => self.router.change_metadata(encode_link_unit(self.id, self.version, step)).await?.concat().into(),
        };
        StepOutcome::decode(&reply)
    }

    /// Fails if any shard of the tenant is full.
    fn check_memory(&self) -> Result<()> {
        let is_full = |shard: &Executor| !shard.engine().has_memory();
        let has_full_shard =
            self.router.routes().is_some_and(|routes| routes.shards().iter().any(|(shard, _)| is_full(shard)));
        if !is_full(self.router.primary()) && !has_full_shard {
            return Ok(());
        }

        let has_quota = self.router.primary().engine().memory().shard_sizes().is_some();
        let or_quota = if has_quota { ", or the tenant's with 'quorate tenant set'" } else { "" };
        Err(Error::Fatal(format!("the group has reached maxmemory or memory-limit: raise it on all members{or_quota}")))
    }

    /// Sends whole commands of the source's `shard` to the shards of their keys, and returns the last reply. If a
    /// command fails, the link stops before it.
    async fn route_commands(&self, shard: usize, bytes: &[u8]) -> Result<Bytes> {
        let mut rest = LinkCommands { id: self.id, version: self.version, shard, bytes: Bytes::copy_from_slice(bytes) };
        let (mut link, why) = loop {
            match Box::pin(self.router.send_link_commands(&rest)).await? {
                LinkOutcome::Reply(reply) => return Ok(reply),
                LinkOutcome::Advanced(size) => {
                    rest.version += 1;
                    rest.bytes = rest.bytes.slice(size..);
                }
                LinkOutcome::Failed(link, why) => break (link, why),
            }
        };
        #[cfg(madsim)]
        if mutants::on(Mutant::PartRepeatedAfterResume) {
            link.positions[shard].offset -= (bytes.len() - rest.bytes.len()) as u64;
        }

        link.error = why.clone();
        link.failed_shard = shard as u64 + 1;
        link.skips = false;
        set_error(self.router, link).await?;
        Err(Error::Fatal(why))
    }
}

impl Sink for Writer<'_> {
    async fn send(&mut self, commands: &[u8]) -> Result<()> {
        let is_routed = self.router.routes().is_some() && self.router.level() >= level::ROUTED_LINKS;
        let units = if is_routed {
            cut_between_commands(commands, ROUTED_BYTES)
        } else {
            cut_anywhere(commands, UNIT_BYTES).collect()
        };

        for UnitCommands { bytes, is_partial } in units {
            self.step(&LinkStep::Commands { shard: self.shard, is_partial, bytes }).await?;
        }
        Ok(())
    }
}

/// Commits a state of the link that has another error.
pub(crate) async fn set_error(router: &Router, link: Link) -> Result<()> {
    let next_version = link.version + 1;
    let unit = encode_link_unit(link.id, link.version, &LinkStep::Set(link));

    // The new error cancels the leader's task, which is the caller. So a task of its own completes the transaction.
    let router = router.clone();
    let task = quorate_raft::spawn(async move { router.change_metadata(unit).await });
    let reply = task.await.map_err(|_| link_changed())??;

    let is_applied = reply.concat() == format!(":{next_version}\r\n").as_bytes();
    if is_applied { Ok(()) } else { Err(link_changed()) }
}

fn link_changed() -> Error {
    Error::Temporary("the link has changed meanwhile".into())
}
