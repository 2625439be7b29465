//! Cuts a replication stream or an append-only file into batches of whole commands and transactions.

use bytes::Bytes;
use quorate_keyspace::args::is;
use quorate_keyspace::base::resp::{NoCommand, read_command};

use crate::error::{Error, Result};
use crate::input::{Input, Source};

/// The size at which a batch ends.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// Maximum size of a command, a transaction, or an element of an RDB file.
pub(crate) const LARGEST: usize = 1 << 30;

/// Commands that are applied together.
#[derive(Debug, Default)]
pub struct Batch {
    /// The commands in RESP.
    pub commands: Bytes,
    /// The number of commands.
    pub count: u64,
    /// The source waits for an acknowledgement.
    pub wants_ack: bool,
    /// A command empties a database.
    pub flushes: bool,
    /// A command moves keys between the shards of a cluster.
    pub moves_slots: bool,
}

/// The commands at the start of the input's buffer that were parsed so far.
#[derive(Default)]
struct Parser {
    /// The batch without its bytes. Its flags also cover the commands of an open transaction.
    batch: Batch,
    /// The size and the number of all parsed commands.
    parsed_bytes: usize,
    parsed_count: u64,
    /// The size of the parsed commands that precede an open transaction. Only these can form the batch.
    whole_bytes: usize,
    is_in_transaction: bool,
}

impl Parser {
    /// Parses further commands, until the batch is full or the buffer has no more. Returns why it has stopped.
    fn parse(&mut self, buffer: &[u8]) -> NoCommand {
        let mut args = Vec::new();
        loop {
            match read_command(&buffer[self.parsed_bytes..], &mut args) {
                Ok(size) if self.whole_bytes < BATCH_BYTES => self.add(&args, size),
                Ok(_) => return NoCommand::Incomplete(0),
                Err(stop) => return stop,
            }
        }
    }

    /// Adds a command of `size` bytes. A line that is no command, such as an annotation, has no `args`.
    fn add(&mut self, args: &[&[u8]], size: usize) {
        let is_any = |names: &[&str]| args.first().is_some_and(|name| names.iter().any(|other| is(name, other)));
        self.batch.wants_ack |= is_any(&["replconf"]);
        self.batch.flushes |= is_any(&["flushall", "flushdb"]);
        self.batch.moves_slots |= is_any(&["restore-asking", "sflush", "trimslots", "cluster"]);

        self.parsed_bytes += size;
        self.parsed_count += u64::from(!args.is_empty());

        self.is_in_transaction = if self.is_in_transaction { !is_any(&["exec"]) } else { is_any(&["multi"]) };
        if !self.is_in_transaction {
            self.whole_bytes = self.parsed_bytes;
            self.batch.count = self.parsed_count;
        }
    }
}

/// Waits for the next batch. Returns `None` at the end of the input.
///
/// # Errors
/// If the input is malformed, or ends within a command or a transaction.
pub async fn next_batch<S: Source>(input: &mut Input<S>) -> Result<Option<Batch>> {
    let mut parser = Parser::default();
    loop {
        // Whole commands do not wait for more input. An error after them is found again by the next call.
        let stop = parser.parse(&input.buffer);
        if parser.whole_bytes > 0 {
            let commands = input.take(parser.whole_bytes).await?;
            return Ok(Some(Batch { commands, ..parser.batch }));
        }

        let needed_bytes = match stop {
            NoCommand::Incomplete(size) => parser.parsed_bytes + size,
            NoCommand::Malformed => {
                let at = input.offset + parser.parsed_bytes as u64;
                return Err(Error::Fatal(format!("the bytes at offset {at} are no command")));
            }
        };
        if needed_bytes > LARGEST {
            return Err(Error::Fatal(format!("the command or transaction at offset {} exceeds 1 GB", input.offset)));
        }

        if !input.has(needed_bytes).await? {
            return if input.buffer.is_empty() { Ok(None) } else { Err(Error::Truncated(input.offset)) };
        }
    }
}
