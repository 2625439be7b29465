//! Estimates the memory of a session's commands, for its tenant's local account.

use bytes::Bytes;
use quorate_common::resp::Command;

use crate::connection::state::{Multi, Queued};

/// Approximate memory of an argument in addition to its bytes: in the request, and in the lists that are made from it.
const ARGUMENT_BYTES: usize = 48;

/// The memory that commands need while they run, in addition to the read buffer.
pub(super) fn running_bytes(command: &Command) -> usize {
    command.wire_bytes() + command.len() * ARGUMENT_BYTES
}

/// The memory of the commands that are queued for EXEC.
#[derive(Default)]
pub(super) struct QueueMemory {
    /// Number of commands that are counted.
    commands: usize,
    bytes: usize,
}

impl QueueMemory {
    /// Counts the commands of the last batch, and returns the total. They are slices of a read buffer of
    /// `buffer_bytes`, so they are copied unless they fill most of it.
    pub(super) fn update(&mut self, multi: &mut Multi, buffer_bytes: usize) -> usize {
        let new = multi.queued.get_mut(self.commands..).unwrap_or_default();
        let wire_bytes: usize = new.iter().map(|queued| queued.command.wire_bytes()).sum();
        let keeps_buffer = wire_bytes > buffer_bytes / 2;
        self.bytes += if keeps_buffer { buffer_bytes.max(wire_bytes) } else { wire_bytes };
        for Queued { command, .. } in new {
            self.bytes += 2 * size_of::<Queued>() + command.len() * ARGUMENT_BYTES;
            if !keeps_buffer {
                let mut copy = Bytes::from(command.concat());
                let args = Command::from_args(command.iter().map(|arg| copy.split_to(arg.len())));
                *command = args;
            }
        }
        self.commands = multi.queued.len();
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_queued_command_does_not_keep_the_read_buffer() {
        let (buffer, mut multi) = (Bytes::from(b"getkey".repeat(1000)), Multi::default());
        let command = Command::from_args([buffer.slice(..3), buffer.slice(3..6)]);
        multi.queued.push(Queued { db: 0, flags: 0, command });
        let mut memory = QueueMemory::default();
        let bytes = memory.update(&mut multi, buffer.len());
        assert!(buffer.is_unique() && bytes < 1000);
        assert_eq!(multi.queued[0].command.args(), ["get", "key"]);
        assert_eq!(memory.update(&mut multi, buffer.len()), bytes);
    }
}
