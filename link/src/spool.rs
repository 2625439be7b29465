//! Reads a source's socket as fast as it sends, and acknowledges what the group has committed.
//!
//! A source disconnects a replica that falls behind by a few hundred megabytes, and then starts again. So what the
//! group cannot apply yet waits here: in memory, then in a file without a name.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::base::resp::put_command;
use quorate_raft::{Spawner, Stream, blocking};
use quorate_shard::Task;
use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::connection::{Connection, SILENCE, send};
use crate::input::{Input, Source};
use crate::stream::BATCH_BYTES;

const MEMORY_BYTES: usize = 8 << 20;
/// The file leaves as much space free as it takes, and this much more.
const RESERVE_BYTES: u64 = 1 << 30;
/// Maximum time between two acknowledgements. A source disconnects a silent replica, so they are due even without
/// progress.
const ACK_EVERY: Duration = Duration::from_secs(1);

/// What the link and the spool's task tell each other.
#[derive(Default)]
pub(crate) struct Counters {
    /// The offset that is acknowledged.
    pub(crate) committed: AtomicU64,
    /// Asks for an acknowledgement at once.
    pub(crate) ack: Notify,
    /// Bytes that were received and not passed on.
    pub(crate) waiting: AtomicU64,
}

type ReadRequest = oneshot::Sender<io::Result<Bytes>>;

pub(crate) struct Spool {
    requests: mpsc::Sender<ReadRequest>,
    pub(crate) counters: Arc<Counters>,
    _task: Task<()>,
}

impl Source for Spool {
    async fn fill(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let (request, response) = oneshot::channel();
        let _ = self.requests.send(request).await;
        buffer.extend_from_slice(&response.await.map_err(io::Error::other)??);
        Ok(())
    }
}

impl Spool {
    /// Takes over a connection. The file is created at `path`, and gets `limit` bytes at most.
    pub(crate) fn start(connection: Connection, path: PathBuf, limit: u64) -> Input<Self> {
        let ((requests, received), counters) = (mpsc::channel(1), Arc::<Counters>::default());
        let Input { source, buffer, .. } = connection.input;
        let disk = Overflow { path, limit, file: None, read: 0, written: 0 };
        let task = Task::on(&Spawner::current(), pump(source, buffer, disk, received, counters.clone()));
        Input::new(Self { requests, counters, _task: task })
    }
}

/// Bytes that are older than those in memory.
struct Overflow {
    path: PathBuf,
    limit: u64,
    file: Option<Arc<File>>,
    read: u64,
    written: u64,
}

impl Overflow {
    /// If the disk fails, the bytes stay in memory, and the source has to wait.
    async fn push(&mut self, bytes: &mut BytesMut) {
        let (file, path, at, copy) = (self.file.clone(), self.path.clone(), self.written, bytes.to_vec());
        let write = move || {
            let create = || File::options().read(true).write(true).create(true).truncate(true).open(&path);
            let file =
                file.map_or_else(|| create().and_then(|file| std::fs::remove_file(&path).map(|()| file.into())), Ok)?;
            let space = rustix::fs::fstatvfs(&*file)?;
            if space.f_bavail.saturating_mul(space.f_frsize) < at + RESERVE_BYTES {
                return Err(io::Error::other("the rest of the disk is needed for the log"));
            }
            file.write_all_at(&copy, at).map(|()| file)
        };
        match blocking(write).await.flatten() {
            Ok(file) => (self.file, self.written) = (Some(file), at + bytes.split().len() as u64),
            Err(error) => {
                tracing::warn!(%error, "cannot spool the data of the link's source, which has to buffer it");
                self.limit = 0;
            }
        }
    }

    async fn pop(&mut self, file: Arc<File>) -> io::Result<Bytes> {
        let (at, mut bytes) = (self.read, vec![0; BATCH_BYTES.min((self.written - self.read) as usize)]);
        self.read += bytes.len() as u64;
        if self.read == self.written {
            (self.file, self.read, self.written) = (None, 0, 0);
        }
        blocking(move || file.read_exact_at(&mut bytes, at).map(|()| bytes.into())).await.flatten()
    }
}

async fn pump(
    mut stream: Stream,
    mut memory: BytesMut,
    mut disk: Overflow,
    mut requests: mpsc::Receiver<ReadRequest>,
    counters: Arc<Counters>,
) {
    let (mut ack_at, mut heard_at, mut ended) = (Instant::now(), Instant::now(), None::<String>);
    loop {
        if memory.len() >= MEMORY_BYTES && disk.written + memory.len() as u64 <= disk.limit {
            disk.push(&mut memory).await;
        }
        let waiting = disk.written - disk.read + memory.len() as u64;
        counters.waiting.store(waiting, Relaxed);
        let reads = ended.is_none() && memory.len() < MEMORY_BYTES;
        if reads {
            memory.reserve(64 << 10);
        } else {
            heard_at = Instant::now();
        }
        tokio::select! {
            biased;
            () = sleep_until(ack_at), if ended.is_none() => {
                let (offset, mut ack) = (counters.committed.load(Relaxed).to_string(), Vec::new());
                put_command(&mut ack, &[b"REPLCONF", b"ACK", offset.as_bytes()]);
                ack_at = Instant::now() + ACK_EVERY;
                // Reading shows whether the connection is broken, after its last bytes.
                let _ = send(&mut stream, &ack).await;
            }
            () = counters.ack.notified() => ack_at = Instant::now(),
            Some(request) = requests.recv(), if waiting > 0 || ended.is_some() => {
                let _ = request.send(match (disk.file.clone(), &ended) {
                    (Some(file), _) => disk.pop(file).await,
                    (None, Some(why)) if memory.is_empty() => Err(io::Error::other(why.clone())),
                    (None, _) => Ok(memory.split_to(memory.len().min(BATCH_BYTES)).freeze()),
                });
            }
            read = stream.read_buf(&mut memory), if reads => match read {
                Ok(0) => ended = Some("the source has closed the connection".into()),
                Ok(_) => heard_at = Instant::now(),
                Err(error) => ended = Some(format!("the connection to the source has failed: {error}")),
            },
            () = sleep_until(heard_at + SILENCE), if reads => ended = Some("the source has sent nothing for a minute".into()),
        }
    }
}
