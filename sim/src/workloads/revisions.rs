//! Clients that take fencing tokens, and write with `IFREV`. They also delete and rename their keys, and swap the two
//! databases that they use. The invariant `revisions` checks their replies.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate::resp::Reply;

use crate::invariants::revisions::{Key, NAME, SeenRevisions};
use crate::record::coverage;
use crate::workloads::caller::Caller;

/// They are in different quarters of the buckets.
const NAMES: [&str; 4] = ["{b}token", "{c}token", "{d}token", "{a}token"];

struct Fencer {
    client: Caller,
    seen: Arc<Mutex<SeenRevisions>>,
}

pub async fn work(client: Caller, seen: Arc<Mutex<SeenRevisions>>) {
    let mut fencer = Fencer { client, seen };
    while fencer.client.goes_on(100).await {
        if let Some(Err(violation)) = fencer.take_turn().await {
            return fencer.client.violation(NAME, &violation);
        }
    }
}

/// The number at the end of a reply, or of the replies to a transaction.
fn last_number(reply: &Reply) -> Option<u64> {
    let last = reply.elements().map_or(Some(reply), <[Reply]>::last)?;
    let Reply::Int(number) = last else { return None };
    u64::try_from(*number).ok()
}

/// The result of a check. `None` if the request has failed, or has shown no revision.
type Checked = Option<Result<(), String>>;

impl Fencer {
    async fn take_turn(&mut self) -> Checked {
        let db = self.client.chance.between(1, 2) as u16;
        let [name, other, third] = [(); 3].map(|()| *self.client.chance.pick(&NAMES));
        let key = (db, name);

        // A key that this turn has not changed keeps its revision, so most turns only read.
        match self.client.chance.below(24) {
            0 => self.ask(db, "SWAPDB 1 2").await.and(None),
            1 => self.ask(db, &format!("DEL {name}")).await.and(None),
            2 => {
                // The transaction gathers, so it may read a copy of the key.
                self.read(key, &format!("MULTI; RENAME {other} {third}; OBJECT REVISION {name}; EXEC")).await
            }
            3 | 4 => self.take_token(key).await,
            5 | 6 => self.update(key, other).await,
            _ => self.read(key, &format!("OBJECT REVISION {name}")).await,
        }
    }

    /// Sends commands in a database, and returns the last reply.
    async fn ask(&mut self, db: u16, commands: &str) -> Option<Reply> {
        let mut replies = self.client.ask(&format!("SELECT {db}; {commands}")).await?;
        let has_selected = replies.first()?.error().is_none();
        replies.pop().filter(|_| has_selected)
    }

    async fn read(&mut self, key: Key, commands: &str) -> Checked {
        let floor = self.seen.lock().floor(key);
        let revision = last_number(&self.ask(key.0, commands).await?)?;
        Some(self.seen.lock().saw(key, revision, floor))
    }

    async fn take_token(&mut self, key: Key) -> Checked {
        let (db, name) = key;
        let floor = self.seen.lock().floor(key);
        let token = last_number(&self.ask(db, &format!("MULTI; SET {name} x; OBJECT REVISION {name}; EXEC")).await?)?;

        self.client.run.cover(coverage::TOKENS);
        Some(self.seen.lock().saw(key, token, floor + 1))
    }

    /// Writes the key if it has the highest revision that a client has seen, or the one before. The transaction also
    /// reads another key, which may be in another shard.
    async fn update(&mut self, key: Key, other: &str) -> Checked {
        let (db, name) = key;
        let floor = self.seen.lock().floor(key);
        let expected = floor.checked_sub(self.client.chance.below(2)).filter(|revision| *revision > 0)?;

        let commands =
            format!("MULTI; SET {name} y; GET {other}; OBJECT REVISION {name}; EXEC IFREV {name} {expected}");
        let token = last_number(&self.ask(db, &commands).await?)?;

        let mut seen = self.seen.lock();
        Some(seen.replaced(key, expected, floor).and_then(|()| seen.saw(key, token, expected + 1)))
    }
}
