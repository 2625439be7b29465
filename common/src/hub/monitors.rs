//! MONITOR: clients that see the commands of all clients of this member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;

use super::mailbox::{Fanout, Mailbox, Notice};
use crate::config::BufferLimit;
use crate::memory::local::LocalAccount;

/// Maximum number of argument bytes that a line shows.
const SHOWN_BYTES: usize = 64 << 10;

/// The clients that monitor this member.
#[derive(Default)]
pub struct Monitors {
    /// Without a monitor, a command pays only for reading this.
    any: AtomicBool,
    clients: Mutex<BTreeMap<u64, Arc<Mailbox>>>,
    limit: Mutex<BufferLimit>,
    account: Arc<LocalAccount>,
}

impl Monitors {
    pub(super) fn new(account: Arc<LocalAccount>) -> Self {
        Self { account, ..Self::default() }
    }

    /// Whether there is any.
    pub fn any(&self) -> bool {
        self.any.load(Relaxed)
    }

    pub(super) fn set_limit(&self, limit: BufferLimit) {
        *self.limit.lock() = limit;
    }

    pub(super) fn add(&self, client: u64, mailbox: &Arc<Mailbox>) {
        mailbox.open();
        self.clients.lock().insert(client, mailbox.clone());
        self.any.store(true, Relaxed);
    }

    pub(super) fn remove(&self, client: u64) {
        if self.any() {
            let mut clients = self.clients.lock();
            clients.remove(&client);
            self.any.store(!clients.is_empty(), Relaxed);
        }
    }

    /// Shows a command to all monitors. `source` is the address of its client.
    pub(super) fn show<A: AsRef<[u8]>>(&self, now_us: u64, db: u16, source: impl std::fmt::Display, args: &[A]) {
        let mut line = BytesMut::new();
        line.put_slice(format!("{}.{:06} [{db} {source}]", now_us / 1_000_000, now_us % 1_000_000).as_bytes());
        let mut room = SHOWN_BYTES;
        for (nth, arg) in args.iter().enumerate() {
            let arg = arg.as_ref();
            if room == 0 {
                line.put_slice(format!(" \"... ({} more arguments)\"", args.len() - nth).as_bytes());
                break;
            }
            let shown = arg.len().min(room);
            line.put_u8(b' ');
            put_quoted(&mut line, &arg[..shown]);
            if shown < arg.len() {
                line.put_slice(format!("... ({} more bytes)", arg.len() - shown).as_bytes());
            }
            room -= shown;
        }
        let (notice, limit) = (Notice::Command(line.freeze()), *self.limit.lock());
        let clients = self.clients.lock();
        let fanout = Fanout::of(&notice, clients.len(), &self.account);
        clients.values().for_each(|mailbox| mailbox.post_shared(notice.clone(), fanout.clone(), limit));
    }
}

/// Writes a string in quotes, with escapes for all that is not printable ASCII.
fn put_quoted(out: &mut BytesMut, text: &[u8]) {
    out.put_u8(b'"');
    for byte in text {
        match byte {
            b'\\' | b'"' => out.put_slice(&[b'\\', *byte]),
            b'\n' => out.put_slice(b"\\n"),
            b'\r' => out.put_slice(b"\\r"),
            b'\t' => out.put_slice(b"\\t"),
            0x07 => out.put_slice(b"\\a"),
            0x08 => out.put_slice(b"\\b"),
            b' '..=b'~' => out.put_u8(*byte),
            other => out.put_slice(format!("\\x{other:02x}").as_bytes()),
        }
    }
    out.put_u8(b'"');
}
