//! A fake Redis for a link to follow. Its data depends only on the number of its steps, so clients can check any read.
//!
//! Each step also renews the short TTL of the key `lease`. That key never expires here, but its renewal may arrive
//! late. Until the faults end, the source stalls, drops connections within commands, and answers some PSYNCs with a
//! full sync.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use quorate::resp::{Reply, encode_command, parse_reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::plan::chance::Chance;
use crate::world::run::Run;

/// On the operator's network node.
pub const ADDRESS: &str = "10.0.3.1:6379";
/// Reads all keys at once.
pub const READ: &str = "MULTI; GET count; LRANGE list 0 -1; EXISTS odd; GET lease; EXEC";
/// The replication id, and the mark at the end of an RDB file.
const ID: &str = "0123456789012345678901234567890123456789";
const TTL_MS: u64 = 150;
const LISTED: u64 = 8;

/// The source and its replication stream.
#[derive(Default)]
pub struct Source {
    /// The number of steps, and their commands.
    log: Mutex<(u64, BytesMut)>,
    has_stopped: AtomicBool,
    /// Withholds the end of RDB files, so that a link has staged all keys and cannot commit them.
    pub holds_load: AtomicBool,
    /// Some steps end with a command that fails in the copy.
    pub sends_errors: AtomicBool,
}

/// The reply to [`READ`] after that step. `lease` changes after the transaction, and is hidden while it is overdue.
pub fn data(step: u64, lease: Option<u64>) -> Reply {
    let bulk = |number: u64| Reply::Bulk(number.to_string().into());
    let (list, odd) = (Reply::Array(list(step).map(bulk).collect()), Reply::Int(step as i64 % 2));
    Reply::Array(vec![bulk(step), list, odd, lease.map_or(Reply::Null, bulk)])
}

fn list(step: u64) -> impl Iterator<Item = u64> {
    step.saturating_sub(LISTED) + 1..=step
}

fn expiry_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64 + TTL_MS
}

impl Source {
    /// Takes steps, and serves replicas.
    pub async fn run(self: Arc<Self>, run: Arc<Run>) -> io::Result<()> {
        let (port, mut chance) = (TcpListener::bind(ADDRESS).await?, Chance::new(run.plan.seed.rotate_left(12)));
        let source = self.clone();
        tokio::spawn(async move {
            while !source.has_stopped.load(Relaxed) {
                let step = source.steps() + 1;
                let odd = if step % 2 == 1 { "SET odd 1" } else { "DEL odd" };
                let push = format!("RPUSH a {step}; RENAME a b; LMOVE b list LEFT RIGHT; LTRIM list -{LISTED} -1");
                let transaction = format!("MULTI; INCR count; {push}; {odd}; EXEC");
                source.append(step, &format!("{transaction}; INCR lease; PEXPIREAT lease {}", expiry_ms()));
                if source.sends_errors.load(Relaxed) && step.is_multiple_of(50) {
                    source.append(step, if step.is_multiple_of(100) { "INCR list" } else { "RENAME a b" });
                }
                sleep(Duration::from_millis(30)).await;
            }
        });
        loop {
            let (stream, _) = port.accept().await?;
            tokio::spawn(self.clone().answer(stream, run.clone(), Chance::new(chance.next())));
        }
    }

    pub fn steps(&self) -> u64 {
        self.log.lock().0
    }

    /// Ends the steps, and removes the TTL.
    pub fn stop(&self) {
        self.has_stopped.store(true, Relaxed);
        self.append(self.steps(), "PERSIST lease");
    }

    fn append(&self, step: u64, commands: &str) {
        let (steps, stream) = &mut *self.log.lock();
        *steps = step;
        commands.split("; ").for_each(|command| encode_command(&command.split(' ').collect::<Vec<_>>(), stream));
    }

    /// The RDB file without a checksum, and the offset at which the stream continues it.
    fn file(&self) -> (Vec<u8>, usize) {
        let (step, stream) = &*self.log.lock();
        let string = |text: String| [&[text.len() as u8], text.as_bytes()].concat();
        let mut file = [b"REDIS0009\x00\x05count", &string(step.to_string())[..], b"\x01\x04list"].concat();
        file.push(list(*step).count() as u8);
        file.extend(list(*step).flat_map(|element| string(element.to_string())));
        if step % 2 == 1 {
            file.extend(b"\x00\x03odd\x011");
        }
        if !self.has_stopped.load(Relaxed) {
            file.extend([252].into_iter().chain(expiry_ms().to_le_bytes()));
        }
        file.extend([b"\x00\x05lease", &string(step.to_string())[..], &[255], &[0; 8]].concat());
        (file, stream.len())
    }

    async fn answer(self: Arc<Self>, mut stream: TcpStream, run: Arc<Run>, mut chance: Chance) -> io::Result<()> {
        let next = handshake(&mut stream).await?;
        let mut at = next.saturating_sub(1);
        if next == 0 || at > self.log.lock().1.len() || !run.is_healed() && chance.one_in(3) {
            run.record_fault("the source begins a full sync");
            let file;
            (file, at) = self.file();
            send(&mut stream, &[format!("+FULLRESYNC {ID} {at}\r\n$EOF:{ID}\r\n").as_bytes(), &file].concat()).await?;
            sleep(chance.millis(0, 1000)).await;
            while self.holds_load.load(Relaxed) {
                sleep(Duration::from_millis(10)).await;
            }
            send(&mut stream, ID.as_bytes()).await?;
            run.cover("full syncs");
        } else {
            send(&mut stream, b"+CONTINUE\r\n").await?;
            run.cover("partial syncs");
        }
        while run.is_healed() || !chance.one_in(100) {
            let stalls = !run.is_healed() && chance.one_in(50);
            sleep(if stalls { chance.millis(2 * TTL_MS, 4 * TTL_MS) } else { chance.millis(5, 30) }).await;
            let mut bytes = self.log.lock().1[at..].to_vec();
            if chance.one_in(3) {
                bytes.truncate(chance.below(bytes.len() as u64) as usize);
            }
            at += bytes.len();
            // In madsim, an empty packet reads as the end of the stream.
            if !bytes.is_empty() {
                send(&mut stream, &bytes).await?;
            }
        }
        run.record_fault("the source drops a connection");
        Ok(())
    }
}

async fn send(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Answers the commands before PSYNC. Returns the offset that it names; 0 if it asks for all data.
async fn handshake(stream: &mut TcpStream) -> io::Result<usize> {
    let (mut unread, info) = (BytesMut::new(), format!("role:master\r\nmaster_replid:{ID}\r\n"));
    while stream.read_buf(&mut unread).await? > 0 {
        let Ok(Some((Reply::Array(words), used))) = parse_reply(&unread.clone().freeze()) else { continue };
        unread.advance(used);
        match words.iter().filter_map(Reply::text).collect::<Vec<_>>()[..] {
            [b"PSYNC", _, next] => return Ok(String::from_utf8_lossy(next).parse().unwrap_or(0)),
            [b"INFO"] => send(stream, format!("${}\r\n{info}\r\n", info.len()).as_bytes()).await?,
            _ => send(stream, b"+OK\r\n").await?,
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
