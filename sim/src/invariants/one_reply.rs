//! Exactly one reply per command, to the client that sent it, in the order of the commands (Raft paper, section 8: a
//! command is executed once, and its client receives the result).
//!
//! Clients check this while they read. The type of a reply must fit its command, the ECHO replies in a pipeline must be
//! in place, and nothing may follow the last reply. Other oracles check the content.

use quorate::resp::Reply;

use crate::record::trace::Trace;

pub const NAME: &str = "one reply for each command, in order";

/// Records a reply that no correct server sends.
pub fn odd(trace: &Trace, client: usize, reply: &Reply, to: &str, asked: u64) {
    trace.violation_by(NAME, format!("client {client} received {reply:?} in reply to {to}"), vec![(client, asked)]);
}

/// Checks the ECHO after a command in a pipeline.
pub fn echo(trace: &Trace, client: usize, reply: &Reply, sent: &str, asked: u64) {
    if !matches!(reply, Reply::Bulk(text) if &text[..] == sent.as_bytes()) {
        odd(trace, client, reply, &format!("ECHO {sent}"), asked);
    }
}

/// Reports bytes received after the last reply.
pub fn surplus(trace: &Trace, client: usize, bytes: &[u8], asked: u64) {
    if !bytes.is_empty() {
        let text = format!("client {client} received an unexpected reply: {:?}", String::from_utf8_lossy(bytes));
        trace.violation_by(NAME, text, vec![(client, asked)]);
    }
}
