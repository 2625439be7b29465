//! Tasks that end with their owner.

use quorate_raft::{NodeError, Spawner};
use tokio::task::JoinHandle;
use tracing::Instrument;

/// A task that is aborted when this is dropped.
pub struct Task<T>(JoinHandle<T>);

impl<T: Send + 'static> Task<T> {
    /// Starts a task on a runtime. Its log lines name the tenant that those of the caller name.
    pub fn on(runtime: &Spawner, work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(runtime.spawn(work.in_current_span()))
    }

    /// Starts a task on the caller's runtime.
    pub fn start(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self::on(&Spawner::current(), work)
    }

    /// Waits for the result of a task that opens a part of consensus.
    pub async fn opened(self) -> Result<T, NodeError> {
        self.result("consensus did not start").await
    }

    /// Waits for the result. If the task panics, or its runtime ends, the text of the error begins with `failure`.
    #[doc(hidden)]
    pub async fn result(mut self, failure: &str) -> Result<T, NodeError> {
        (&mut self.0).await.map_err(|error| NodeError::Config(format!("{failure}: {error}")))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
