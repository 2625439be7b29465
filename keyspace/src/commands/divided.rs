//! Divides a blocking command by key, for a member that runs it on several slots
//! (`quorate_shard::tenant::CrossSlotCall`).

use std::ops::Range;

use bytes::Bytes;

use crate::base::admission::Admission;
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::level::LEVEL;
use crate::base::reply::Proto;
use crate::commands::blocking::timeout;
use crate::commands::table::lookup_full;
use crate::spec::{Group, Handler, Record};
use crate::state::blocking::notifiers::condition;
use crate::state::blocking::waiters::Call;
use crate::types::list::commands::ends::{end_of, pop_many_args};
use crate::types::stream::commands::read::{StreamRead, parse_stream_read};
use crate::types::zset::commands::pop::Many;

/// What a blocking command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It pops from the first list or sorted set that exists.
    Pop,
    /// It moves an element to another list.
    Move,
    /// XREAD
    Read,
    /// XREADGROUP
    ReadGroup,
}

/// A blocking command with valid options. Its *sources* are the keys that it waits for.
pub struct DividedCommand {
    /// What it does.
    pub operation: Operation,
    /// 0: no limit. `None`: it reads streams without BLOCK.
    pub timeout_ms: Option<u64>,
    /// The argument of XREADGROUP's option CLAIM.
    pub min_idle_ms: Option<u64>,
    /// The first source of XREADGROUP with an invalid id.
    pub invalid_id: Option<usize>,
    args: Vec<Bytes>,
    sources: Range<usize>,
    /// The number of the sources precedes them.
    is_counted: bool,
    /// The first byte of the condition of each source.
    condition: u8,
    /// The consumer group of XREADGROUP.
    group: Bytes,
}

impl DividedCommand {
    /// Parses a command with the flag `BLOCKING`.
    ///
    /// # Errors
    /// The command's reply, if its options are invalid.
    pub fn parse(line: &[Bytes], now_ms: u64) -> Result<Self, CmdError> {
        let words: Vec<&[u8]> = line.iter().map(|word| &word[..]).collect();
        let (command, at) = lookup_full(&words)?;
        let (meta, args, last) = (&command.meta, &mut Args::new(&words, at), words.len() - 1);
        let mut parsed = Self {
            operation: Operation::Pop,
            timeout_ms: None,
            min_idle_ms: None,
            invalid_id: None,
            args: line.to_vec(),
            sources: 1..last,
            is_counted: matches!(meta.record, Record::TimeoutFirst),
            condition: if meta.group == Group::SortedSet { condition::SORTED_SET } else { condition::LIST },
            group: Bytes::new(),
        };
        if meta.group == Group::Stream {
            let for_group = matches!(command.handler, Handler::Write(_));
            let StreamRead { streams, block_ms, min_idle_ms, invalid_id, group } =
                parse_stream_read(args, for_group, now_ms, LEVEL)?;
            return Ok(Self {
                operation: if for_group { Operation::ReadGroup } else { Operation::Read },
                timeout_ms: block_ms,
                min_idle_ms,
                invalid_id,
                sources: words.len() - 2 * streams..words.len() - streams,
                condition: if for_group { condition::GROUP } else { condition::AFTER_ID },
                group: Bytes::copy_from_slice(group),
                ..parsed
            });
        }
        let mut limit = words[last];
        if parsed.is_counted {
            limit = args.next()?;
            let keys = if meta.group == Group::SortedSet { Many::parse(args)?.keys } else { pop_many_args(args)?.0 };
            parsed.sources = 3..3 + keys.len();
        } else if meta.pop.is_none() {
            (parsed.operation, parsed.sources) = (Operation::Move, 1..2);
            let ends = &mut Args::new(&words[..last], 3);
            while !ends.is_empty() {
                end_of(ends)?;
            }
        }
        Ok(Self { timeout_ms: Some(timeout(limit, now_ms)?), ..parsed })
    }

    /// Like [`Self::parse`], for a call that has waited in one shard ([`Outcome::Waiting`](crate::Outcome::Waiting)).
    ///
    /// # Errors
    /// If `call` is none.
    pub fn of_waiting(call: &Bytes) -> Result<Self, CmdError> {
        let args = Call::read(call).map_err(|_| CmdError::SYNTAX)?.args;
        Self::parse(&args.into_iter().map(Bytes::copy_from_slice).collect::<Vec<_>>(), 0)
    }

    /// The sources.
    pub fn sources(&self) -> &[Bytes] {
        &self.args[self.sources.clone()]
    }

    /// All keys.
    pub fn keys(&self) -> &[Bytes] {
        if self.operation == Operation::Move { &self.args[1..3] } else { self.sources() }
    }

    /// The command for the nth source alone.
    pub fn part(&self, nth: usize) -> Vec<Bytes> {
        let (key, Range { start, end }) = (std::slice::from_ref(&self.sources()[nth]), self.sources.clone());
        match self.operation {
            Operation::Move => self.args.clone(),
            Operation::Pop if self.is_counted => {
                [&self.args[..start - 1], &[Bytes::from_static(b"1")], key, &self.args[end..]].concat()
            }
            Operation::Pop => [&self.args[..start], key, &self.args[end..]].concat(),
            Operation::Read | Operation::ReadGroup => [&self.args[..start], key, &self.args[end + nth..][..1]].concat(),
        }
    }

    /// A cheap read of the nth source. It returns the type of a list or a sorted set, the last entry for XREAD, and an
    /// error if XREADGROUP would find no group.
    pub fn probe(&self, nth: usize) -> Vec<Bytes> {
        let (word, key) = (Bytes::from_static, self.sources()[nth].clone());
        match self.operation {
            Operation::Pop | Operation::Move => vec![word(b"TYPE"), key],
            Operation::Read => vec![word(b"XREVRANGE"), key, word(b"+"), word(b"-"), word(b"COUNT"), word(b"1")],
            Operation::ReadGroup => {
                vec![word(b"XPENDING"), key, self.group.clone(), word(b"-"), word(b"+"), word(b"0")]
            }
        }
    }

    /// Whether the reply to the probe of a list or a sorted set shows the right type.
    pub fn has_elements(&self, reply: &[u8]) -> bool {
        reply == if self.condition == condition::LIST { b"+list\r\n" } else { b"+zset\r\n" }
    }

    /// Whether the id of the nth source of XREAD is `$`.
    pub fn needs_last_id(&self, nth: usize) -> bool {
        self.operation == Operation::Read && self.args[self.sources.end + nth] == "$"
    }

    /// Replaces that `$` by the id in the reply to the source's probe.
    pub fn set_last_id(&mut self, nth: usize, reply: &[u8]) {
        // The id follows the heads of two arrays and of a string.
        let id = reply.split(|byte| *byte == b'\n').nth(3).map_or(&b"0-0"[..], <[u8]>::trim_ascii_end);
        self.args[self.sources.end + nth] = Bytes::copy_from_slice(id);
    }

    /// A call that notifies when one of these sources has something, for
    /// [`encode_waiting_call_unit`](crate::encode_waiting_call_unit).
    pub fn notifying_call(&self, db: u16, sources: &[usize]) -> Bytes {
        let condition = |nth: &usize| {
            let rest = if self.operation == Operation::Read { &self.args[self.sources.end + nth] } else { &self.group };
            [&[self.condition], &rest[..]].concat()
        };
        let conditions: Vec<Vec<u8>> = sources.iter().map(condition).collect();
        let pairs = sources.iter().zip(&conditions).flat_map(|(nth, condition)| [&self.sources()[*nth][..], condition]);
        let args: Vec<&[u8]> = [&b"notify"[..]].into_iter().chain(pairs).collect();
        let call = Call {
            notifies: true,
            on_removal: self.operation == Operation::ReadGroup,
            keys: (1..args.len()).step_by(2).collect(),
            ..Call::new(db, Proto::Resp2, Admission::MEMBER, &args)
        };
        call.encode().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &'static str) -> Result<DividedCommand, CmdError> {
        DividedCommand::parse(&line.split(' ').map(Bytes::from).collect::<Vec<_>>(), 0)
    }

    #[test]
    fn a_part_keeps_all_options() {
        for (line, timeout_ms, last_part) in [
            ("BRPOP a b 1.5", Some(1500), "BRPOP b 1.5"),
            ("BZMPOP 2 2 a b MAX COUNT 7", Some(2000), "BZMPOP 2 1 b MAX COUNT 7"),
            ("BLMOVE a b LEFT RIGHT 0", Some(0), "BLMOVE a b LEFT RIGHT 0"),
            ("XREAD COUNT 2 STREAMS a block 1 2", None, "XREAD COUNT 2 STREAMS block 2"),
            ("XREADGROUP GROUP g c BLOCK 9 STREAMS a b 0 >", Some(9), "XREADGROUP GROUP g c BLOCK 9 STREAMS b >"),
        ] {
            let command = parse(line).unwrap();
            let part = command.part(command.sources().len() - 1).join(&b' ');
            assert_eq!((command.timeout_ms, &part[..]), (timeout_ms, last_part.as_bytes()), "{line}");
        }
    }

    #[test]
    fn invalid_options_are_found_before_any_key_is_read() {
        for line in
            ["BLPOP a b x", "BLMPOP 0 2 a b UP", "BLMOVE a b LEFT UP 0", "XREADGROUP BLOCK 0 NOACK STREAMS a b > >"]
        {
            assert!(parse(line).is_err(), "{line}");
        }
        assert_eq!(parse("XREADGROUP GROUP g c STREAMS a b > $").unwrap().invalid_id, Some(1));
    }
}
