//! Keeps the change log beside the automatic backups.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_raft::{Throttle, blocking};
use quorate_storage::disk::OsDisk;

use crate::shard::changes::{ChangeLog, Cursor, Store, Trimmed};

const COPY_EVERY: Duration = Duration::from_secs(10);

/// Copies new records to `dir`, and removes those up to the index of the `oldest` backup. Sets `gap` if the copy cannot continue
/// where it has ended: the later records then need a new backup.
pub(super) async fn archive(
    log: Arc<ChangeLog>,
    dir: PathBuf,
    gap: Arc<AtomicBool>,
    oldest: impl Fn() -> u64 + Clone + Send + 'static,
) {
    let (mut store, mut at, mut failures) = (None::<Store>, None, Throttle::default());
    // The index up to which this round copies.
    let mut due = 0;
    loop {
        // While the log is off, its series is 0.
        log.until_after(0, Cursor::Index(u64::MAX)).await;
        let records = match at {
            Some((series, index)) => log.read(series, Cursor::Index(index)).await,
            None => Ok(Vec::new()),
        };
        let records = records.unwrap_or_else(|Trimmed| {
            at = Some((log.end().id, log.end().index));
            gap.store(true, Ordering::SeqCst);
            Vec::new()
        });
        let last = records.last().map(|last| (last.series, last.index));
        let (open, dir, oldest) = (store.take(), dir.clone(), oldest.clone());
        let write = move || {
            let mut store = open.map_or_else(|| Store::open(Arc::new(OsDisk), dir), Ok)?;
            store
                .append(&records)
                .and_then(|()| store.sync())
                .and_then(|()| store.trim(u64::MAX, oldest()))
                .map(|()| store)
        };
        match blocking(write).await.flatten() {
            Ok(written) => {
                let is_first = at.is_none();
                at = last.or(at).or(written.end()).or(Some((0, 0)));
                store = Some(written);
                if is_first || last.is_some_and(|(_, index)| index < due) {
                    continue;
                }
            }
            Err(error) if failures.is_due(error.kind()) => {
                tracing::error!(%error, "cannot copy the change log to backup-dir, retrying")
            }
            Err(_) => {}
        }
        tokio::time::sleep(COPY_EVERY).await;
        due = log.end().index;
    }
}
