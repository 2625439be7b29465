//! Reads a source's socket as fast as it sends, and acknowledges what the group has committed.
//!
//! A source disconnects a replica that falls behind by a few hundred megabytes, and then starts again. So what the
//! group cannot apply yet waits here: in memory, then in a file without a name.
//!
//! A task of its own, the [`Pump`], owns the socket. The link reads from it through a [`Spool`].

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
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

use crate::connection::{Connection, SILENCE_TIMEOUT, send};
use crate::input::{Input, Source};
use crate::stream::BATCH_BYTES;

/// The size at which the bytes in memory move to the file.
const MEMORY_BYTES: usize = 8 << 20;
/// The least room for one read from the socket.
const READ_BYTES: usize = 64 << 10;
/// The file grows only while the disk has this much more free space than the file's size.
const RESERVE_BYTES: u64 = 1 << 30;
/// Maximum time between two acknowledgements. A source disconnects a silent replica, so they are due even without
/// progress.
const ACK_EVERY: Duration = Duration::from_secs(1);

/// The state that the link shares with the pump.
#[derive(Default)]
pub(crate) struct SpoolProgress {
    /// The offset up to which the group has committed the stream. The pump acknowledges it to the source.
    pub(crate) committed_offset: AtomicU64,
    /// Makes the pump send an acknowledgement at once.
    pub(crate) ack_now: Notify,
    /// The bytes that the pump has received, and the link has not read yet.
    pub(crate) waiting_bytes: AtomicU64,
}

/// Asks the pump for the next bytes.
type ReadRequest = oneshot::Sender<io::Result<Bytes>>;

/// The link's end of a spool. Dropping it stops the pump, and closes the connection.
pub(crate) struct Spool {
    requests: mpsc::Sender<ReadRequest>,
    pub(crate) progress: Arc<SpoolProgress>,
    _pump: Task<()>,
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
    /// Takes over a connection. The file is created at `path`, and gets `limit_bytes` at most.
    pub(crate) fn start(connection: Connection, path: PathBuf, limit_bytes: u64) -> Input<Self> {
        let (requests, received_requests) = mpsc::channel(1);
        let progress = Arc::<SpoolProgress>::default();
        let pump = Pump {
            socket: connection.input.source,
            memory: connection.input.buffer,
            overflow: Overflow { path, limit_bytes, file: None, read_offset: 0, write_offset: 0 },
            requests: received_requests,
            progress: progress.clone(),
            end_reason: None,
        };
        Input::new(Self { requests, progress, _pump: Task::on(&Spawner::current(), pump.run()) })
    }
}

/// Moves bytes from the socket to the link, and acknowledgements the other way.
struct Pump {
    socket: Stream,
    /// The newest bytes that wait.
    memory: BytesMut,
    overflow: Overflow,
    requests: mpsc::Receiver<ReadRequest>,
    progress: Arc<SpoolProgress>,
    /// Why the connection has ended, if it has. The link gets this error after the last bytes.
    end_reason: Option<String>,
}

impl Pump {
    /// Never returns.
    async fn run(mut self) {
        let mut next_ack_at = Instant::now();
        let mut silent_since = Instant::now();
        loop {
            if self.memory.len() >= MEMORY_BYTES && self.overflow.has_room_for(self.memory.len()) {
                self.overflow.push(&mut self.memory).await;
            }
            let waiting_bytes = self.overflow.waiting_bytes() + self.memory.len() as u64;
            self.progress.waiting_bytes.store(waiting_bytes, Relaxed);

            let is_open = self.end_reason.is_none();
            let may_read = is_open && self.memory.len() < MEMORY_BYTES;
            if may_read {
                self.memory.reserve(READ_BYTES);
            } else {
                // The source is not silent while the pump does not read.
                silent_since = Instant::now();
            }

            tokio::select! {
                biased;
                () = sleep_until(next_ack_at), if is_open => {
                    next_ack_at = Instant::now() + ACK_EVERY;
                    self.acknowledge().await;
                }
                () = self.progress.ack_now.notified() => next_ack_at = Instant::now(),
                Some(request) = self.requests.recv(), if waiting_bytes > 0 || !is_open => {
                    let _ = request.send(self.take_oldest().await);
                }
                read = self.socket.read_buf(&mut self.memory), if may_read => match read {
                    Ok(0) => self.end_reason = Some("the source has closed the connection".into()),
                    Ok(_) => silent_since = Instant::now(),
                    Err(error) => self.end_reason = Some(format!("the connection to the source has failed: {error}")),
                },
                () = sleep_until(silent_since + SILENCE_TIMEOUT), if may_read => {
                    self.end_reason = Some("the source has sent nothing for a minute".into());
                }
            }
        }
    }

    /// Sends the committed offset to the source.
    async fn acknowledge(&mut self) {
        let offset = self.progress.committed_offset.load(Relaxed).to_string();
        let mut ack = Vec::new();
        put_command(&mut ack, &[b"REPLCONF", b"ACK", offset.as_bytes()]);
        // If the connection is broken, a read shows that after its last bytes.
        let _ = send(&mut self.socket, &ack).await;
    }

    /// Removes and returns the oldest bytes that wait. Fails if the connection has ended, and none are left.
    async fn take_oldest(&mut self) -> io::Result<Bytes> {
        if let Some(file) = self.overflow.file.clone() {
            return self.overflow.pop(file).await;
        }
        match &self.end_reason {
            Some(why) if self.memory.is_empty() => Err(io::Error::other(why.clone())),
            _ => Ok(self.memory.split_to(self.memory.len().min(BATCH_BYTES)).freeze()),
        }
    }
}

/// The waiting bytes that are older than those in memory.
struct Overflow {
    path: PathBuf,
    limit_bytes: u64,
    /// The file exists only while it has unread bytes.
    file: Option<Arc<File>>,
    read_offset: u64,
    write_offset: u64,
}

impl Overflow {
    fn waiting_bytes(&self) -> u64 {
        self.write_offset - self.read_offset
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        self.write_offset + bytes as u64 <= self.limit_bytes
    }

    /// Moves bytes to the end of the file. If the disk fails, they stay in memory, and the source has to wait.
    async fn push(&mut self, bytes: &mut BytesMut) {
        let file = self.file.clone();
        let path = self.path.clone();
        let offset = self.write_offset;
        let copy = bytes.to_vec();
        let write = move || {
            let file = match file {
                Some(file) => file,
                None => Arc::new(create_unnamed(&path)?),
            };
            check_free_space(&file, offset + RESERVE_BYTES)?;
            file.write_all_at(&copy, offset).map(|()| file)
        };

        match blocking(write).await.flatten() {
            Ok(file) => {
                self.file = Some(file);
                self.write_offset += bytes.split().len() as u64;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot spool the data of the link's source, which has to buffer it");
                self.limit_bytes = 0;
            }
        }
    }

    /// Removes and returns the oldest bytes of the `file`. Closes the file after its last bytes.
    async fn pop(&mut self, file: Arc<File>) -> io::Result<Bytes> {
        let offset = self.read_offset;
        let mut bytes = vec![0; BATCH_BYTES.min(self.waiting_bytes() as usize)];
        self.read_offset += bytes.len() as u64;
        if self.waiting_bytes() == 0 {
            self.file = None;
            self.read_offset = 0;
            self.write_offset = 0;
        }

        blocking(move || file.read_exact_at(&mut bytes, offset).map(|()| bytes.into())).await.flatten()
    }
}

/// Creates a file and removes its name, so that its space is freed even after a crash.
fn create_unnamed(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}

/// Fails unless the disk of a file has this much free space.
fn check_free_space(file: &File, needed_bytes: u64) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < needed_bytes {
        return Err(io::Error::other("the rest of the disk is needed for the log"));
    }
    Ok(())
}
