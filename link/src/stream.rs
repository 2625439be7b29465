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
    /// In RESP.
    pub commands: Bytes,
    /// Their number.
    pub count: u64,
    /// The source waits for an acknowledgement.
    pub wants_ack: bool,
    /// A command empties a database.
    pub flushes: bool,
    /// A command moves keys between the shards of a cluster.
    pub moves_slots: bool,
}

/// Waits for the next batch. `None` at the end of the input.
///
/// # Errors
/// If the input is malformed, or ends within a command or a transaction.
pub async fn next_batch<S: Source>(input: &mut Input<S>) -> Result<Option<Batch>> {
    let (mut batch, mut scanned, mut whole, mut in_multi, mut count) = (Batch::default(), 0, 0, false, 0);
    loop {
        let mut args = Vec::new();
        let stop = loop {
            match read_command(&input.buffer[scanned..], &mut args) {
                Ok(size) if whole < BATCH_BYTES => scanned += size,
                Ok(_) => break NoCommand::Incomplete(0),
                Err(stop) => break stop,
            }
            let is_any = |names: &[&str]| args.first().is_some_and(|name| names.iter().any(|other| is(name, other)));
            in_multi = is_any(&["multi"]) || in_multi && !is_any(&["exec"]);
            batch.wants_ack |= is_any(&["replconf"]);
            batch.flushes |= is_any(&["flushall", "flushdb"]);
            batch.moves_slots |= is_any(&["restore-asking", "sflush", "trimslots", "cluster"]);
            count += u64::from(!args.is_empty());
            if !in_multi {
                (whole, batch.count) = (scanned, count);
            }
        };
        let at = input.offset + scanned as u64;
        match stop {
            _ if whole > 0 => return Ok(Some(Batch { commands: input.take(whole).await?, ..batch })),
            NoCommand::Malformed => return Err(Error::Fatal(format!("the bytes at offset {at} are no command"))),
            NoCommand::Incomplete(size) if scanned + size > LARGEST => {
                return Err(Error::Fatal(format!(
                    "the command or transaction at offset {} exceeds 1 GB",
                    input.offset
                )));
            }
            NoCommand::Incomplete(size) if input.has(scanned + size).await? => {}
            NoCommand::Incomplete(_) if input.buffer.is_empty() => return Ok(None),
            NoCommand::Incomplete(_) => return Err(Error::Truncated(input.offset)),
        }
    }
}
