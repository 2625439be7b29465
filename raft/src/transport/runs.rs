//! Finds members whose data directory has gone back to an older copy.
//!
//! Such a member has forgotten votes and entries that the others rely on. Each member counts its starts on its disk,
//! and states that count in its run id. Its peers store the latest run that they have met. A run with a lower count, or
//! another run with the same count, must have started from a copy.
//!
//! Peers refuse that run, but still accept the member's real directory. The member stops at the first refusal, and
//! marks the copy, whose next starts would catch up with the count. A copy that is younger than the member's last start
//! has the right count, and is not found here.
//!
//! Only a directory without a log starts with the count 1, which peers always accept. A learner that has lost its disk
//! can join again under its old incarnation, if the leader has never heard from it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_storage::codec;
use quorate_storage::disk::{Disk, read_file, write_file_atomically};
use uuid::Uuid;

use super::handshake::{Remote, new_run_id, start_count, with_count};
use crate::runtime::{Instant, blocking};
use crate::signal::Signal;

const FILE_NAME: &str = "runs";
const FORMAT: u8 = 1;
/// The count of the first start in a directory without a log.
const FIRST_COUNT: u32 = 1;
const MAX_FILE_BYTES: usize = 1 << 20;

/// Says what is wrong with such a member, after its name.
pub(crate) const WENT_BACK: &str = "has started from an older copy of its data directory, so it has forgotten writes \
                                    and votes that the other members rely on";

/// The content of the file: for each incarnation, the latest run id, and whether it is this member
/// and has gone back.
type Stored = BTreeMap<u128, (u128, bool)>;

#[derive(Clone, Copy)]
struct Run {
    id: u128,
    went_back: bool,
    /// `None` for a run from the file.
    met_at: Option<Instant>,
}

/// The latest known run of each member, including this one.
pub(crate) struct Runs {
    own_incarnation: Uuid,
    own_id: u128,
    latest: Mutex<BTreeMap<Uuid, Run>>,
    /// `None` if the file is unreadable. It then stays as it is. The lock orders the writes.
    file: Option<(Arc<dyn Disk>, PathBuf, tokio::sync::Mutex<()>)>,
    stopped: Signal,
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Stored> {
    match read_file(disk, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stored::new()),
        bytes => codec::decode(FORMAT, &bytes?, MAX_FILE_BYTES).map_err(io::Error::other),
    }
}

fn write(disk: &dyn Disk, path: &Path, stored: &Stored) -> io::Result<()> {
    write_file_atomically(disk, path, &codec::encode(FORMAT, stored).map_err(io::Error::other)?)
}

/// Whether the files of a directory show that a group has had a log there.
fn has_begun(names: &[String]) -> bool {
    names.iter().any(|name| name.ends_with(".begun"))
}

/// Counts this start in the file. Returns its content, with the new run.
fn count_start(disk: &dyn Disk, path: &Path, own: Uuid, new_id: impl FnOnce(u32) -> u128) -> io::Result<Stored> {
    let mut stored = read(disk, path)?;
    let (id, _went_back) = stored.entry(own.as_u128()).or_default();
    let has_log = || path.parent().is_some_and(|dir| disk.list(dir).is_ok_and(|names| has_begun(&names)));
    let last_count = start_count(*id).or_else(|| has_log().then_some(FIRST_COUNT));
    *id = new_id(last_count.map_or(FIRST_COUNT, |count| count.saturating_add(1)));
    write(disk, path, &stored)?;
    Ok(stored)
}

impl Runs {
    /// Begins a run of the member with this incarnation. If its start cannot be counted, peers do not judge that run.
    pub(crate) async fn begin(disk: Arc<dyn Disk>, dir: &Path, own_incarnation: Uuid) -> Self {
        let path = dir.join(FILE_NAME);
        let uncounted = Self::uncounted(own_incarnation);

        let (own_disk, own_path, id) = (disk.clone(), path.clone(), uncounted.own_id);
        let counting = move || count_start(&*own_disk, &own_path, own_incarnation, |count| with_count(id, count));
        let stored = match blocking(counting).await.flatten() {
            Ok(stored) => stored,
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "cannot count this start, which detects older copies. Keep the file");
                return uncounted;
            }
        };

        let run = |(incarnation, (id, went_back))| (Uuid::from_u128(incarnation), Run { id, went_back, met_at: None });
        let latest: BTreeMap<Uuid, Run> = stored.into_iter().map(run).collect();
        Self {
            own_id: latest[&own_incarnation].id,
            latest: Mutex::new(latest),
            file: Some((disk, path, tokio::sync::Mutex::default())),
            ..uncounted
        }
    }

    /// A run without a count and without a file.
    pub(crate) fn uncounted(own_incarnation: Uuid) -> Self {
        Self { own_incarnation, own_id: new_run_id(), latest: Mutex::default(), file: None, stopped: Signal::default() }
    }

    /// The id of this run.
    pub(super) fn own_id(&self) -> u128 {
        self.own_id
    }

    /// Returns whether a peer may connect, whose handshake began at `began`. Stores what that shows in the background.
    pub(super) fn admits(self: &Arc<Self>, remote: &Remote, began: Instant) -> bool {
        let (is_admitted, is_news) = self.meet(remote, began);
        if is_news {
            let runs = self.clone();
            crate::runtime::spawn(async move { runs.store().await });
        }
        is_admitted
    }

    /// Returns whether a peer may connect, and whether the file lacks something now.
    fn meet(&self, remote: &Remote, began: Instant) -> (bool, bool) {
        let mut latest = self.latest.lock();
        let count = start_count(remote.run_id);
        let met = Run { id: remote.run_id, went_back: false, met_at: Some(Instant::now()) };

        match latest.get(&remote.incarnation) {
            _ if count.is_none() => (true, false),
            Some(known) if known.id == remote.run_id => (true, false),
            // The last message of an ended run may arrive after the handshake of the next one.
            Some(known) if count != Some(FIRST_COUNT) && count <= start_count(known.id) => {
                (known.met_at.is_some_and(|met_at| met_at >= began), false)
            }
            _ => {
                latest.insert(remote.incarnation, met);
                (true, true)
            }
        }
    }

    /// Records that a peer has refused this member for going back, and ends [`Runs::until_gone_back`].
    pub(super) async fn note_own_return(&self) {
        let own = Run { id: self.own_id, went_back: true, met_at: None };
        self.latest.lock().insert(self.own_incarnation, own);
        self.store().await;
        self.stopped.notify();
    }

    /// Whether this member has gone back.
    pub(crate) fn has_gone_back(&self) -> bool {
        self.latest.lock().get(&self.own_incarnation).is_some_and(|run| run.went_back)
    }

    pub(crate) async fn until_gone_back(&self) {
        self.stopped.until(|| self.has_gone_back()).await;
    }

    async fn store(&self) {
        let Some((disk, path, turn)) = &self.file else { return };
        let _one_writer = turn.lock().await;

        let entry = |(incarnation, run): (&Uuid, &Run)| (incarnation.as_u128(), (run.id, run.went_back));
        let stored: Stored = self.latest.lock().iter().map(entry).collect();
        let (disk, path) = (disk.clone(), path.clone());
        if let Err(error) = blocking(move || write(&*disk, &path, &stored)).await.flatten() {
            tracing::info!(%error, "cannot store the latest start of another member");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_storage::memdisk::MemDisk;

    use super::*;

    const PEER: Uuid = Uuid::from_u128(7);

    async fn start(disk: &Arc<MemDisk>, incarnation: Uuid) -> Runs {
        disk.create_dir_all(Path::new("/data")).unwrap();
        Runs::begin(disk.clone(), Path::new("/data"), incarnation).await
    }

    fn admits(runs: &Runs, run_id: u128, began: Instant) -> bool {
        runs.meet(&Remote { run_id, incarnation: PEER, name: 0 }, began).0
    }

    #[tokio::test]
    async fn a_count_that_repeats_is_refused_also_after_a_restart_but_the_real_directory_is_not() {
        let disk = Arc::new(MemDisk::new());
        let later = Instant::now() + Duration::from_secs(3600);
        let runs = start(&disk, Uuid::nil()).await;
        let [first, second] = [1, 2].map(|count| with_count(new_run_id(), count));
        assert!([first, second, second, new_run_id()].iter().all(|id| admits(&runs, *id, later)));
        runs.store().await;

        let runs = start(&disk, Uuid::nil()).await;
        assert_eq!(start_count(runs.own_id()), Some(2));
        assert!(!admits(&runs, with_count(new_run_id(), 2), later));
        assert!(admits(&runs, second, later));
        assert!(admits(&runs, with_count(new_run_id(), 3), later));
        assert!(admits(&runs, with_count(new_run_id(), FIRST_COUNT), later));
    }

    #[tokio::test]
    async fn a_late_handshake_of_an_ended_run_proves_nothing() {
        let runs = Runs::uncounted(Uuid::nil());
        let began = Instant::now();
        let [first, second] = [2, 3].map(|count| with_count(new_run_id(), count));
        assert!([second, first, second].iter().all(|id| admits(&runs, *id, began)));
    }

    #[test]
    fn the_file_has_the_documented_format() {
        let stored = Stored::from([(7, (9, true))]);
        let hex: String = codec::encode(FORMAT, &stored).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../../tests/formats/runs-v1.hex").trim());
    }
}
