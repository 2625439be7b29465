//! RDB files of the group's data, encoded as fast as their receiver reads them.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use bytes::Bytes;
pub use quorate_keyspace::export::Target;
use quorate_keyspace::{ChangePosition, export};
use quorate_raft::{blocking, spawn};
use tokio::sync::mpsc;

use crate::backup;
use crate::engine::{keyspace_of, state_of};
use crate::executor::{ExecError, Executor, Refusal};

/// The name under which clients know a series of the change log, as a replication id of Redis. It includes the group's UUID,
/// so a group that was restored or recovered has another one.
pub fn series_id(group: &str, series: u64) -> String {
    let group: String = group.chars().filter(char::is_ascii_hexdigit).take(24).collect();
    format!("{group:0>24}{series:016x}")
}

/// The state of a group at one moment.
#[derive(Clone)]
pub struct Export {
    view: Arc<dyn quorate_raft::View>,
    target: Target,
    has_keys: bool,
    /// Where the change log continues it.
    pub position: ChangePosition,
}

impl Export {
    /// Takes a state with all writes that were acknowledged before. Without `has_keys`, the file holds only functions.
    ///
    /// # Errors
    /// If no leader confirms it in time.
    pub async fn take(executor: &Executor, target: Target, has_keys: bool) -> Result<Self, ExecError> {
        let unavailable = |why: String| ExecError::NotDone(Refusal::Unavailable(why));
        if let Some(view) = Box::pin(backup::joined(executor)).await? {
            executor.check_data()?;
            return Ok(Self { view: state_of(view), target, has_keys, position: ChangePosition::default() });
        }
        executor.check_replica()?;
        let revision = executor.latest_revision().await?;
        executor.until_applied(revision).await;
        executor.check_data()?;
        let state = executor.group().capture(None, executor.write_timeout()).await;
        let view = state.map_err(|error| unavailable(error.to_string()))?.view;
        let keyspace =
            keyspace_of(&*view).filter(|keyspace| keyspace.revision() >= revision && !keyspace.layout().is_sharded());
        let position =
            keyspace.ok_or_else(|| unavailable("This member lags behind; use another one".into()))?.change_position();
        Ok(Self { view, target, has_keys, position })
    }

    /// Looks at the file on another thread.
    async fn look<T: Default + Send + 'static>(self, look: impl FnOnce(export::Export<'_>) -> T + Send + 'static) -> T {
        let Self { view, target, has_keys, .. } = self;
        let work = move || keyspace_of(&*view).map(|view| look(export::Export::new(view, target, has_keys)));
        blocking(work).await.ok().flatten().unwrap_or_default()
    }

    /// What the file lacks, because the target cannot hold it.
    pub async fn losses(&self) -> Vec<&'static str> {
        self.clone().look(|file| file.losses()).await
    }

    /// The size of the file. This takes as long as writing it.
    pub async fn size(&self) -> u64 {
        let count = |file: export::Export<'_>| {
            let mut size = 0;
            let _ = file.write(&mut |piece| {
                size += piece.len() as u64;
                Continue(())
            });
            size
        };
        self.clone().look(count).await
    }

    /// The pieces of the file.
    pub fn pieces(self) -> mpsc::Receiver<Bytes> {
        let (sender, receiver) = mpsc::channel(if cfg!(madsim) { 1 << 20 } else { 2 });
        let send = move |piece: &[u8]| {
            let piece = Bytes::copy_from_slice(piece);
            // The simulator has only one thread.
            let is_sent =
                if cfg!(madsim) { sender.try_send(piece).is_ok() } else { sender.blocking_send(piece).is_ok() };
            if is_sent { Continue(()) } else { Break(()) }
        };
        spawn(self.look(move |file| _ = file.write(&mut { send })));
        receiver
    }
}
