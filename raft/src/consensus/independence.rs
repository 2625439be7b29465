//! Records whether a replica's state has a vote of its own in a comparison.
//!
//! A state that a replica has computed from the log is *independent*: damage on another member cannot have reached it.
//! A *copy* has any silent damage of its source, so the two would outvote a right state. A copy becomes independent
//! when a comparison confirms it.
//!
//! Invariant: the marker is removed durably before a copy can be loaded from the disk. A missing marker only costs a
//! vote.

use std::io;

use parking_lot::Mutex;

use crate::codec::comparison::Standing;
use crate::consensus::marker::Marker;
use crate::runtime::blocking;

const MARKER_TEXT: &str = "this replica's state is no unconfirmed copy of another one";

/// See the module's documentation.
pub(crate) struct Independence {
    standing: Mutex<Standing>,
    /// `None` in tools that only read a directory.
    marker: Option<Marker>,
    /// Held during a change, so that the marker follows the changes in their order.
    changing: tokio::sync::Mutex<()>,
}

impl Default for Independence {
    fn default() -> Self {
        Self::new(Standing::Copy { since: 0 }, None)
    }
}

impl Independence {
    fn new(standing: Standing, marker: Option<Marker>) -> Self {
        Self { standing: Mutex::new(standing), marker, changing: tokio::sync::Mutex::default() }
    }

    /// Finds the standing at a start. `checkpoint` is the index of the last checkpoint, if there is one. Blocks.
    pub(super) fn recover(marker: Marker, checkpoint: Option<u64>) -> Self {
        let standing = match checkpoint {
            _ if marker.exists() => Standing::Independent,
            // Members before 0.7.0 write no marker, so their checkpoints may be copies too.
            Some(since) => Standing::Copy { since },
            None => {
                write_marker(&marker);
                Standing::Independent
            }
        };
        Self::new(standing, Some(marker))
    }

    pub(crate) fn standing(&self) -> Standing {
        *self.standing.lock()
    }

    /// Records that the state will contain data of another replica after the entry `since`.
    pub(super) async fn note_copy(&self, since: u64) -> io::Result<()> {
        let _one = self.changing.lock().await;
        *self.standing.lock() = Standing::Copy { since };

        let Some(marker) = self.marker.clone() else { return Ok(()) };
        blocking(move || if marker.exists() { marker.remove() } else { Ok(()) }).await?
    }

    /// Records that a comparison has confirmed the state at the entry `index`. A later copy is not affected.
    pub(crate) async fn confirm(&self, index: u64) {
        let _one = self.changing.lock().await;
        let is_compared_copy = matches!(self.standing(), Standing::Copy { since } if since < index);
        if !is_compared_copy {
            return;
        }

        if let Some(marker) = self.marker.clone() {
            let _ = blocking(move || write_marker(&marker)).await;
        }
        *self.standing.lock() = Standing::Independent;
    }
}

/// A failure is harmless: after the next start, a comparison confirms the state again. Blocks.
fn write_marker(marker: &Marker) {
    if let Err(error) = marker.write(MARKER_TEXT) {
        tracing::warn!(%error, "cannot record that a replica is independent: after a restart, it waits for a comparison");
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use quorate_storage::disk::Disk;
    use quorate_storage::memdisk::MemDisk;

    use super::*;

    #[tokio::test]
    async fn a_copy_stays_a_copy_through_restarts_until_a_later_comparison_confirms_it() {
        let disk = Arc::new(MemDisk::new());
        disk.create_dir_all(Path::new("/data")).unwrap();
        let start =
            |checkpoint| Independence::recover(Marker::independent(disk.clone(), Path::new("/data"), 1), checkpoint);

        assert_eq!(start(None).standing(), Standing::Independent);
        let replica = start(Some(5));
        assert_eq!(replica.standing(), Standing::Independent);

        replica.note_copy(9).await.unwrap();
        replica.confirm(9).await;
        assert_eq!(replica.standing(), Standing::Copy { since: 9 }, "that comparison has seen the former state");
        assert_eq!(start(Some(12)).standing(), Standing::Copy { since: 12 });

        replica.confirm(10).await;
        assert_eq!(replica.standing(), Standing::Independent);
        assert_eq!(start(Some(12)).standing(), Standing::Independent);
    }
}
