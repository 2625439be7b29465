//! What has become of a unit, and of each of its commands.
//!
//! The log and the messages between members carry only reply bytes, so "this has not run" is encoded in them. This file
//! decodes that for writes and for shared reads, as soon as the bytes arrive. Its callers see only the enums.
//!
//! | the replies | mean | decoded as |
//! |---|---|---|
//! | are a [`Rejection`] | no command has run | [`NotRun::Rejected`] |
//! | end with a mark ([`deferred`]) | the unit has exceeded its entry's budget, and changed nothing | [`NotRun::OverBudget`] |
//! | end with a number ([`deferred`]) | that many commands at the end have not run | [`WriteReplies::deferred`] |
//! | are fewer than the reads of a shared unit | the remaining reads have not run | [`CommandOutcome::Postponed`] |
//! | include the error of `write-memory-limit` | that write has changed nothing | [`CommandOutcome::RunAlone`] |
//!
//! Invariant: only a command that has certainly changed nothing is reported as not run, because its caller repeats it.

use bytes::Bytes;
use quorate_common::resp::split_replies;
use quorate_keyspace::Rejection;
use quorate_keyspace::base::deferred;
use quorate_keyspace::entry::is_commands;
use quorate_keyspace::error::CmdError;
use quorate_raft::Pieces;

use super::{ExecError, Unit, joined};

/// The result of a pipeline of writes.
pub struct WriteReplies {
    /// The replies to the commands that have run.
    pub replies: Pieces,
    /// The number of commands at the end that have not run, because the scripts before them took long, or the entry's
    /// budget was used up. Send them again.
    pub deferred: usize,
}

/// What has become of a unit of writes.
#[doc(hidden)]
pub enum UnitOutcome {
    /// The shard has applied the unit.
    Ran(WriteReplies),
    /// The unit has changed nothing. Its commands may succeed later, on another shard, or one by one.
    NotRun(NotRun),
    /// Each command of the unit gets this error. The error says whether the unit may have run. A refusal of the leader
    /// also ends here, unless [`NotRun::Refused`] names it, and a pool then does not retry the commands one by one.
    Failed(ExecError),
}

/// Why a unit has not run.
#[doc(hidden)]
#[non_exhaustive]
pub enum NotRun {
    /// Its keys have moved or are locked, its user has changed, or a pause delays it.
    Rejected(Rejection),
    /// It has exceeded the budget of its entry. The client gets these replies if the unit is not sent again.
    OverBudget(WriteReplies),
    /// It has not entered the log: this member's routes or users are out of date, or the leader lacks disk space or
    /// memory for it. The leader still accepts a deletion that is sent alone.
    Refused(ExecError),
}

impl UnitOutcome {
    /// Decodes the final result of the attempts to write `unit`.
    #[inline]
    pub(super) fn decode(unit: &Unit, result: Result<Pieces, ExecError>) -> Self {
        let mut replies = match result {
            Ok(replies) => replies,
            Err(error) if error.is_outdated() || error.lacks_room() => return Self::NotRun(NotRun::Refused(error)),
            Err(error) => return Self::Failed(error),
        };

        if let Some(rejection) = Rejection::of_pieces(&replies) {
            return Self::NotRun(NotRun::Rejected(rejection));
        }

        // Only the replies to commands have trailers. Those to other kinds of units may end in any byte.
        if !is_commands(&unit.bytes.first) {
            return Self::Ran(WriteReplies { replies, deferred: 0 });
        }

        let is_over_budget = deferred::take_over_budget(&mut replies);
        let deferred = deferred::take(&mut replies);
        let written = WriteReplies { replies, deferred };
        if is_over_budget { Self::NotRun(NotRun::OverBudget(written)) } else { Self::Ran(written) }
    }

    /// The result for a client that has a unit of its own, and so has no other way to run the commands.
    #[inline]
    pub fn into_result(self) -> Result<WriteReplies, ExecError> {
        match self {
            Self::Ran(written) | Self::NotRun(NotRun::OverBudget(written)) => Ok(written),
            Self::NotRun(NotRun::Rejected(rejection)) => Err(rejection.into()),
            Self::NotRun(NotRun::Refused(error)) | Self::Failed(error) => Err(error),
        }
    }
}

/// What has become of a unit that has the commands of several clients, and no script.
#[doc(hidden)]
pub enum SharedOutcome {
    /// The replies to its first reads, at least one.
    Read(Bytes),
    /// The replies to its first writes.
    Written(Bytes),
    /// None of its commands has run.
    NotRun,
    /// Each of its commands gets this reply, which is an error.
    Failed(Bytes),
}

/// What has become of one command of a shared unit.
#[doc(hidden)]
#[derive(Debug, PartialEq, Eq)]
pub enum CommandOutcome<'a> {
    /// The client gets this reply.
    Replied(&'a [u8]),
    /// The read has not run, perhaps only because the unit has used up its budget. It may join the next shared unit.
    Postponed,
    /// The command has changed nothing, and needs a unit of its own.
    RunAlone,
}

impl SharedOutcome {
    /// Decodes the replies to a unit of reads, of which there may be none.
    pub(super) fn of_reads(replies: Bytes) -> Self {
        let has_run = !replies.is_empty() && Rejection::of(&replies).is_none();
        if has_run { Self::Read(replies) } else { Self::NotRun }
    }

    /// Converts the outcome of a unit of writes.
    pub fn of_writes(outcome: UnitOutcome) -> Self {
        match outcome {
            UnitOutcome::Ran(written) => Self::Written(joined(written.replies)),
            UnitOutcome::NotRun(_) => Self::NotRun,
            UnitOutcome::Failed(error) => Self::Failed(CmdError::from(error).to_reply()),
        }
    }

    /// The outcome of each command, in order. The iterator never ends, so zip it with the commands.
    #[inline]
    pub fn commands(&self) -> impl Iterator<Item = CommandOutcome<'_>> {
        let mut replies = split_replies(match self {
            Self::Read(replies) | Self::Written(replies) => replies,
            Self::NotRun | Self::Failed(_) => &[][..],
        });

        std::iter::repeat_with(move || match self {
            Self::Read(_) => replies.next().map_or(CommandOutcome::Postponed, CommandOutcome::Replied),
            Self::Written(_) => replies.next().map_or(CommandOutcome::RunAlone, CommandOutcome::of_write),
            Self::NotRun => CommandOutcome::RunAlone,
            Self::Failed(error) => CommandOutcome::Replied(error),
        })
    }
}

impl<'a> CommandOutcome<'a> {
    /// Decodes the reply to a write in a shared unit. Do not pass the reply to a script, which has a limit of its own,
    /// and may have written before it failed.
    #[inline]
    pub fn of_write(reply: &'a [u8]) -> Self {
        // The commands of a unit share its `write-memory-limit`, so other clients may have used it up.
        let is_over_limit = CmdError::of_reply(reply) == Some(CmdError::TOO_MUCH_MEMORY);
        if is_over_limit { Self::RunAlone } else { Self::Replied(reply) }
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::Proto;
    use quorate_keyspace::entry::{UnitHead, UnitKind, encode_ping_unit, encode_unit};

    use super::CommandOutcome::{Postponed, Replied, RunAlone};
    use super::*;

    fn decode_pipeline(replies: &[u8]) -> UnitOutcome {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let unit = Unit::of_member(encode_unit(head, [(0, &["SET", "k", "v"][..])].into_iter()));
        UnitOutcome::decode(&unit, Ok(vec![Bytes::copy_from_slice(replies)]))
    }

    fn first_three(outcome: &SharedOutcome) -> Vec<CommandOutcome<'_>> {
        outcome.commands().take(3).collect()
    }

    #[test]
    fn no_trailer_reaches_the_client_of_a_pipeline() {
        let UnitOutcome::Ran(written) = decode_pipeline(b"+OK\r\n\x02\0\0\0\x05") else { panic!("it has run") };
        assert_eq!((written.replies.concat(), written.deferred), (b"+OK\r\n".to_vec(), 2));

        let over_budget = decode_pipeline(b"-OOM\r\n\x01\0\0\0\x05\x06");
        assert!(matches!(over_budget, UnitOutcome::NotRun(NotRun::OverBudget(_))));
        let written = over_budget.into_result().unwrap();
        assert_eq!((written.replies.concat(), written.deferred), (b"-OOM\r\n".to_vec(), 1));
    }

    #[test]
    fn the_reply_to_another_kind_of_unit_may_end_like_a_trailer() {
        let reply = Bytes::from_static(b"\x02\0\0\0\x05\x06");
        let outcome = UnitOutcome::decode(&Unit::of_member(encode_ping_unit()), Ok(vec![reply.clone()]));
        assert!(matches!(outcome, UnitOutcome::Ran(written) if written.replies == [reply]));
    }

    #[test]
    fn a_shared_command_is_repeated_only_if_it_has_changed_nothing() {
        let replies = [&CmdError::TOO_MUCH_MEMORY.to_reply()[..], b"+OK\r\n"].concat();
        let written = SharedOutcome::of_writes(decode_pipeline(&replies));
        assert_eq!(first_three(&written), [RunAlone, Replied(b"+OK\r\n"), RunAlone]);

        let locked = SharedOutcome::of_writes(decode_pipeline(b"-LOCKED"));
        assert_eq!(first_three(&locked), [RunAlone, RunAlone, RunAlone]);

        let unknown = SharedOutcome::of_writes(UnitOutcome::Failed(ExecError::missed()));
        assert!(first_three(&unknown).iter().all(|command| matches!(command, Replied([b'-', ..]))));
    }

    #[test]
    fn reads_are_postponed_only_by_a_unit_that_has_answered_some() {
        let read = SharedOutcome::of_reads(Bytes::from_static(b":1\r\n"));
        assert_eq!(first_three(&read), [Replied(b":1\r\n"), Postponed, Postponed]);

        for replies in ["", "-LOCKED"] {
            assert_eq!(first_three(&SharedOutcome::of_reads(replies.into())), [RunAlone, RunAlone, RunAlone]);
        }
    }
}
