//! The threads of a member.
//!
//! Consensus has a thread of its own, so that heartbeats, votes, log completions and peer connections never wait for
//! client work. Its tasks hand over to each other without waking another thread. Sessions, admin HTTP and requests from
//! peers share `io-threads` threads. The log has its own thread (in `storage`), because it blocks on the disk.
//!
//! A session with long work continues on a thread of its tenant (`common/src/offload.rs`).
//!
//! Consensus also applies short entries, and answers the light requests of pools, because a hand-over would cost more.
//! A busy member with more than two cores moves both away: entries to the apply threads (`raft/src/apply_threads.rs`),
//! and requests to the IO threads.
//!
//! Large entries are built and read on other threads (`runtime::copying`). Long messages between members travel in
//! fragments, with heartbeats between them (`raft/src/transport/lanes.rs`).

mod purge;

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_common::background::KEEP_ALIVE;
use quorate_raft::Spawner;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

pub(super) use self::purge::include_in_purges;

/// How long the process waits at its end for a task in a blocking call.
const BLOCKING_CALL_TIMEOUT: Duration = Duration::from_millis(200);

/// The two runtimes of a process.
pub(super) struct Threads {
    sessions: Runtime,
    consensus: Spawner,
    /// Ends `consensus_thread`, which owns the runtime of consensus.
    end_consensus: Arc<Notify>,
    consensus_thread: JoinHandle<()>,
}

impl Threads {
    pub(super) fn start(io_threads: usize) -> io::Result<Self> {
        quorate_common::allocator::purge_promptly();
        let sessions = sessions_runtime(io_threads)?;

        // This runtime runs its tasks on the thread below. The name is that of its threads for blocking calls.
        let consensus_runtime = Builder::new_current_thread()
            .thread_name("raft-blocking")
            .thread_keep_alive(KEEP_ALIVE)
            .enable_all()
            .build()?;
        let consensus = consensus_runtime.block_on(async { Spawner::current() });
        sessions.spawn(purge::run(consensus.clone()));

        let end_consensus = Arc::new(Notify::new());
        let end = end_consensus.clone();
        let consensus_thread = std::thread::Builder::new().name("raft".into()).spawn(move || {
            consensus_runtime.block_on(end.notified());
            consensus_runtime.shutdown_timeout(BLOCKING_CALL_TIMEOUT);
        })?;
        Ok(Self { sessions, consensus, end_consensus, consensus_thread })
    }

    /// The runtime of sessions, and of all other work but consensus.
    pub(super) fn sessions(&self) -> &Runtime {
        &self.sessions
    }

    /// The runtime of consensus.
    pub(super) fn consensus(&self) -> Spawner {
        self.consensus.clone()
    }

    /// Ends the sessions first, because they may still use consensus.
    pub(super) fn end(self) {
        self.sessions.shutdown_timeout(BLOCKING_CALL_TIMEOUT);
        self.end_consensus.notify_one();
        let _ = self.consensus_thread.join();
    }
}

/// With one IO thread, the runtime uses the main thread, and needs no synchronization between workers.
fn sessions_runtime(io_threads: usize) -> io::Result<Runtime> {
    let mut builder = if io_threads == 1 {
        Builder::new_current_thread()
    } else {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(io_threads);
        builder
    };
    builder.thread_name("io").thread_keep_alive(KEEP_ALIVE).enable_all().build()
}
