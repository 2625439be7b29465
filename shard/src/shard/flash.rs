//! Connects keyspaces with the member's flash disk, and counts their IO. `engine/flash.rs` decides when keys move.
//!
//! A replica keeps its blocks in its own segments. All other blocks share the member's flash file: those of copies, of
//! tools, and of groups whose members may still return to version 0.4.0.

mod home;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
#[cfg(not(madsim))]
use quorate_common::background::BackgroundThreads;
use quorate_common::config::{Id, Settings};
use quorate_common::env::{Env, SystemEnv};
use quorate_common::metrics::Metrics;
use quorate_common::metrics::histogram::{Counter, Histogram};
use quorate_keyspace::flash::{BlockStore, Flash, Span};
use quorate_keyspace::snapshot::Description;
use quorate_keyspace::{ALL_BUCKETS, Corrupt, MIN_FLASH_BUDGET, Restore, SLOTS, Setting, View};
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::flash::{FlashFile, Run, RunBuffer, Transfers};
use quorate_storage::segments::Segments;
use quorate_storage::space::Leave;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

pub use self::home::BLOCKS_DIR;
pub(super) use self::home::{DAMAGED_BLOCK, Home, Leaving};

/// The threads that transfer the runs of a batch in parallel.
#[cfg(not(madsim))]
const THREADS: usize = 32;
/// Maximum number of reads that wait for the disk at a time, of one tenant and of all. Each holds a thread of a pool
/// that other work needs, too.
const WAITING_READS: [usize; 2] = [64, 256];
/// The default of `flash-max-bytes` is one of this many parts of the file system: checkpoints and the log need the
/// others.
const DISK_PARTS: u64 = 5;

/// See [`BlockStore::least_block`]: about twice the memory of a handle.
const LEAST_BLOCK: u64 = 400;

/// A replica's share of `flash-ram`, in proportion to its data. 0 if the tenant has no flash.
pub fn budget(ram: u64, own_data: u64, tenant_data: u64) -> u64 {
    let share = (u128::from(ram) * u128::from(own_data)).checked_div(tenant_data.max(own_data).into());
    if ram == 0 { 0 } else { share.map_or(0, |share| share as u64).max(MIN_FLASH_BUDGET) }
}

/// A tenant is in trouble if its index exceeds this percentage of its `flash-ram`.
pub const INDEX_PERCENT: u64 = 75;

/// The index of this many keys on flash, and of their TTLs. The index of one key was measured between 22 and 42 bytes.
pub(crate) fn index_bytes(keys: u64, expires: u64) -> u64 {
    32 * keys + 36 * expires
}

/// The size of the leaves of these keys, if the keys of each database spread over its slots. A leaf that stays in
/// memory takes about as much.
fn leaf_bytes(totals: &View) -> u64 {
    LEAST_BLOCK * totals.keys_by_database().map(|keys| keys.min(SLOTS as u64)).sum::<u64>()
}

/// The smallest `flash-ram` that works for a tenant with these totals, in whole megabytes. `known_index`: the size of
/// the index of those shards that already use flash.
pub(crate) fn least_ram(totals: &View, shards: u64, known_index: u64) -> u64 {
    let expires: u64 = (0..totals.databases()).map(|db| totals.keyspace_info(db, 0).expires).sum();
    let of_keys = index_bytes(totals.keys(), expires).max(leaf_bytes(totals).min(totals.footprint()));
    let index = of_keys + totals.table_bytes() + totals.flash_usage().fixed;
    (index.max(known_index).div_ceil(INDEX_PERCENT) * 100).max(shards * MIN_FLASH_BUDGET).next_multiple_of(1 << 20)
}

/// Where the data of this member's replicas is, in estimated bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlashStats {
    /// Their share of `flash-ram`.
    pub budget: u64,
    /// What stays in memory of the keys on flash.
    pub index: u64,
    /// Data that is only in memory.
    pub resident: u64,
    /// The part of `resident` that never moves to flash.
    pub fixed: u64,
    /// Data on flash that is in memory, too.
    pub cached: u64,
    /// Data on flash.
    pub on_flash: u64,
}

impl FlashStats {
    /// What counts towards the budget.
    pub fn memory(&self) -> u64 {
        self.index + self.resident + self.cached
    }
}

impl std::iter::Sum for FlashStats {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            budget: sum.budget.saturating_add(one.budget),
            index: sum.index + one.index,
            resident: sum.resident + one.resident,
            fixed: sum.fixed + one.fixed,
            cached: sum.cached + one.cached,
            on_flash: sum.on_flash + one.on_flash,
        })
    }
}

/// The state of a member's flash file and segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceStats {
    /// The size of the files.
    pub file_bytes: u64,
    /// The size of the blocks in use.
    pub used_bytes: u64,
    /// Blocks read.
    pub reads: u64,
    /// Blocks written.
    pub writes: u64,
    /// Blocks that could not be written. Their keys stayed in memory.
    pub failed_writes: u64,
    /// Whether the last batch of writes had a failure.
    pub is_failing: bool,
    /// All data of the replicas that use flash.
    pub data_bytes: u64,
    /// Its limit, `flash-max-bytes`; 0: none.
    pub max_bytes: u64,
}

/// A member's flash disk. The first write to its file creates that.
pub struct FlashDevice {
    /// `flash-dir`, and `dir`.
    dir: PathBuf,
    data_dir: PathBuf,
    /// Why `flash-dir` is not used, if it has failed at the start.
    dir_error: OnceLock<String>,
    segments: Mutex<Vec<Weak<Segments>>>,
    transfers: Arc<Transfers>,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
    /// Locked while the file is created.
    disk: Mutex<Arc<dyn Disk>>,
    file: OnceLock<Arc<FlashFile>>,
    #[cfg(not(madsim))]
    threads: BackgroundThreads,
    /// Fills the mirrors, which takes minutes and must not delay transfers.
    #[cfg(not(madsim))]
    copier: BackgroundThreads,
    reads: Counter,
    writes: Counter,
    failed_writes: Counter,
    is_failing: AtomicBool,
    latency: Histogram,
    read_turns: Arc<Semaphore>,
}

impl FlashDevice {
    fn new([dir, data_dir]: [PathBuf; 2], env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self {
            dir,
            data_dir,
            dir_error: OnceLock::new(),
            segments: Mutex::default(),
            transfers: Arc::default(),
            env,
            metrics,
            disk: Mutex::new(Arc::new(OsDisk)),
            file: OnceLock::new(),
            #[cfg(not(madsim))]
            threads: BackgroundThreads::for_io("flash", THREADS),
            #[cfg(not(madsim))]
            copier: BackgroundThreads::for_io("flash-copy", 1),
            reads: Counter::new(),
            writes: Counter::new(),
            failed_writes: Counter::new(),
            is_failing: AtomicBool::new(false),
            latency: Histogram::new(),
            read_turns: Arc::new(Semaphore::new(WAITING_READS[1])),
        })
    }

    /// The device of a member. It keeps the limit in `metrics` equal to `flash-max-bytes`.
    pub(crate) fn of_member(settings: &Settings, env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Arc<Self> {
        let limits = Arc::downgrade(&metrics);
        settings.follow(&[Id::FlashMaxBytes], move |settings| {
            let disk = (!cfg!(madsim)).then(|| rustix::fs::statvfs(settings.dir()).ok()).flatten();
            let default = disk.map_or(0, |disk| disk.f_blocks * disk.f_frsize / DISK_PARTS);
            limits.upgrade().inspect(|limits| limits.set_flash_limit(settings.flash_max_bytes().unwrap_or(default)));
        });
        Self::new([settings.flash_dir(), settings.dir()], env, metrics)
    }

    /// Replaces the real file system, and tries `flash-dir` on it. Call it before any replica loads.
    pub fn use_disk(&self, disk: Arc<dyn Disk>) {
        if let Some(Err(error)) = self.mirror_dir().map(|dir| self.create_file(&*disk, dir)) {
            let why = self.dir_error.get_or_init(|| format!("cannot use flash-dir {}: {error}", self.dir.display()));
            tracing::warn!("{why}. Tenants with flash use only dir until the next start");
        }
        *self.disk.lock() = disk;
    }

    /// Why `flash-dir` is not used.
    pub fn dir_error(&self) -> Option<&str> {
        self.dir_error.get().map(String::as_str)
    }

    /// `flash-dir`, if it works and differs from `dir`.
    fn mirror_dir(&self) -> Option<&Path> {
        (self.dir != self.data_dir && self.dir_error().is_none()).then_some(&self.dir)
    }

    /// Its sizes and counters.
    pub fn stats(&self) -> DeviceStats {
        let (mut file_bytes, mut used_bytes) = self.file.get().map_or((0, 0), |file| file.sizes());
        for sizes in self.segments.lock().iter().filter_map(Weak::upgrade).map(|segments| segments.sizes()) {
            (file_bytes, used_bytes) = (file_bytes + sizes.files, used_bytes + sizes.used);
        }
        let (data_bytes, max_bytes) = self.metrics.flash_data();
        DeviceStats {
            file_bytes,
            used_bytes,
            reads: self.reads.get(),
            writes: self.writes.get(),
            failed_writes: self.failed_writes.get(),
            is_failing: self.is_failing.load(Relaxed),
            data_bytes,
            max_bytes,
        }
    }

    /// The nanoseconds that each batch of reads took.
    pub fn latency(&self) -> &Histogram {
        &self.latency
    }

    /// See [`FlashFile::pending_transfer`].
    pub fn pending_transfer(&self) -> Option<u64> {
        self.transfers.pending().or_else(|| self.file.get()?.pending_transfer())
    }

    fn open(&self) -> io::Result<Arc<FlashFile>> {
        let disk = self.disk.lock();
        if let Some(file) = self.file.get() {
            return Ok(file.clone());
        }
        let file = self.create_file(&**disk, self.mirror_dir().unwrap_or(&self.data_dir))?;
        Ok(self.file.get_or_init(|| Arc::new(file)).clone())
    }

    fn create_file(&self, disk: &dyn Disk, dir: &Path) -> io::Result<FlashFile> {
        disk.create_dir_all(dir)?;
        // Several members may share the directory.
        FlashFile::create(disk, &dir.join(format!("flash-{:016x}", self.env.random())))
    }

    /// The simulator has only one thread.
    fn spawn(&self, work: impl FnOnce() + Send + 'static) {
        #[cfg(madsim)]
        work();
        #[cfg(not(madsim))]
        self.threads.spawn(work);
    }

    fn spawn_copy(&self, work: impl FnOnce() + Send + 'static) {
        #[cfg(madsim)]
        work();
        #[cfg(not(madsim))]
        self.copier.spawn(work);
    }

    /// Transfers the runs in parallel, one of them on this thread. Returns the results in their order.
    fn transfer<F: Send + Sync + 'static, R: Send + 'static, T: Send + 'static>(
        &self,
        file: &Arc<F>,
        runs: Vec<R>,
        work: fn(&F, R) -> T,
    ) -> Vec<T> {
        let results = Arc::new(Mutex::new(Vec::from_iter(runs.iter().map(|_| None))));
        // Nothing is sent, so this thread wakes only once: when the last sender is gone.
        let (running, all_done) = std::sync::mpsc::channel::<()>();
        let mut jobs = runs.into_iter().enumerate().map(|(at, run)| {
            let (file, results, running) = (file.clone(), results.clone(), running.clone());
            move || {
                let result = work(&file, run);
                results.lock()[at] = Some(result);
                drop(running);
            }
        });

        let own = jobs.next();
        jobs.for_each(|job| self.spawn(job));
        own.into_iter().for_each(|job| job());
        drop(running);
        let _ = all_done.recv();

        let results = std::mem::take(&mut *results.lock());
        results.into_iter().map(|result| result.expect("a transfer does not panic")).collect()
    }

    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<u64>> {
        let dir = self.mirror_dir().unwrap_or(&self.data_dir);
        let disk = self.disk.lock().clone();
        let bytes = blocks.iter().map(|block| block.len() as u64).sum();

        let runs = match Leave::LastBytes.check(&*disk, dir, bytes).and_then(|()| self.open()) {
            Ok(file) => self.transfer(&file, file.allocate(blocks), FlashFile::write),
            Err(error) => vec![(vec![None; blocks.len()], Err(error))],
        };
        let addresses: Vec<_> = runs.iter().flat_map(|(addresses, _)| addresses).copied().collect();
        let error = runs.iter().find_map(|(_, written)| written.as_ref().err());
        self.note_write(dir, &addresses, error);
        addresses
    }

    fn note_write(&self, dir: &Path, addresses: &[Option<u64>], error: Option<&io::Error>) {
        match (self.is_failing.swap(error.is_some(), Relaxed), error) {
            (false, Some(error)) if self.metrics.client_lines.admits() => tracing::warn!(
                dir = %dir.display(),
                %error,
                "cannot write the flash file: keys stay in memory, and no data is lost. Free disk space, or check the disk"
            ),
            (true, None) if self.metrics.client_lines.admits() => tracing::info!("the flash file accepts writes again"),
            _ => {}
        }
        let written = addresses.iter().flatten().count();
        self.writes.add(written as u64);
        self.failed_writes.add((addresses.len() - written) as u64);
    }

    fn read(&self, blocks: &[Span]) -> io::Result<Vec<Vec<u8>>> {
        let file = self.file.get().ok_or(io::ErrorKind::NotFound)?;
        let runs = Run::of(blocks.iter().map(|block| (block.address, block.len as usize)));
        let mut all = Vec::with_capacity(blocks.len());
        for run in self.transfer(file, runs.into_iter().map(RunBuffer::new).collect(), FlashFile::read) {
            all.extend(run?.into_blocks());
        }
        Ok(all)
    }
}

/// A tenant's access to the device.
struct Store {
    device: Arc<FlashDevice>,
    latency: Histogram,
    settings: Settings,
}

impl Store {
    /// Counts a read of blocks.
    fn timed(&self, count: usize, read: impl FnOnce() -> io::Result<Vec<Vec<u8>>>) -> Result<Vec<Vec<u8>>, String> {
        assert_may_block();
        let began = Instant::now();
        let read = read().map_err(|error| error.to_string());
        let took = began.elapsed().as_nanos() as u64;
        self.latency.record(took);
        self.device.latency.record(took);
        self.device.reads.add(count as u64);
        read
    }

    /// `flash-test-budget`.
    #[inline]
    fn test_budget(&self) -> Option<u64> {
        u64::try_from(self.settings.number(Id::FlashTestBudget)).ok()
    }
}

/// In a debug build, panics on a thread that runs tasks, such as those of sessions and consensus.
fn assert_may_block() {
    #[cfg(all(debug_assertions, not(madsim)))]
    {
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        drop(sender);
        let _ = receiver.blocking_recv();
    }
}

impl BlockStore for Store {
    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<u64>> {
        assert_may_block();
        self.device.write(blocks)
    }

    fn read(&self, blocks: &[Span]) -> Result<Vec<Vec<u8>>, String> {
        self.timed(blocks.len(), || self.device.read(blocks))
    }

    fn least_block(&self) -> u64 {
        if self.test_budget() == Some(0) { 0 } else { LEAST_BLOCK }
    }

    fn free(&self, block: Span) {
        let Some(file) = self.device.file.get() else { return };
        if file.free(block.address, block.len as usize) {
            let file = file.clone();
            // After an error, the file only stays larger than necessary.
            self.device.spawn(move || _ = file.trim());
        }
    }
}

/// What the shards of a tenant share on this member.
pub struct TenantFlash {
    store: Arc<Store>,
    /// The member's flash file.
    pub(super) flash: Flash,
    /// The data of the shards that have `flash-ram`, including those without a replica here, and the number of their
    /// buckets.
    pub(super) data: AtomicU64,
    pub(super) buckets: AtomicU64,
    read_turns: Arc<Semaphore>,
}

impl TenantFlash {
    pub(crate) fn new(device: Arc<FlashDevice>, settings: Settings) -> Arc<Self> {
        let store = Arc::new(Store { device, latency: Histogram::new(), settings });
        let (flash, read_turns) = (Flash::new(store.clone()), Arc::new(Semaphore::new(WAITING_READS[0])));
        Arc::new(Self { store, flash, data: AtomicU64::new(0), buckets: AtomicU64::new(0), read_turns })
    }

    /// The data of all shards. Buckets whose shard is still unknown, as during a restart, count like the others.
    pub(super) fn whole_data(&self) -> u64 {
        let all = u64::from(ALL_BUCKETS.count_ones());
        let data = self.data.load(Relaxed);
        data.saturating_mul(all).checked_div(self.buckets.load(Relaxed).min(all)).unwrap_or(data)
    }

    /// Waits until another read may take a thread. See [`WAITING_READS`].
    pub(super) async fn read_turn(&self) -> Option<[OwnedSemaphorePermit; 2]> {
        let own = self.read_turns.clone().acquire_owned().await.ok()?;
        Some([own, self.store.device.read_turns.clone().acquire_owned().await.ok()?])
    }

    /// One with the same file and settings, for a state that must not count towards the tenant's data.
    pub(super) fn with_own_budget(&self) -> Arc<Self> {
        Self::new(self.store.device.clone(), self.store.settings.clone())
    }

    /// One with its own file in `dir`, for a state that no member serves.
    pub(super) fn scratch(dir: &Path) -> Arc<Self> {
        Self::new(
            FlashDevice::new([dir, dir].map(Path::to_owned), Arc::new(SystemEnv), Arc::default()),
            Settings::default(),
        )
    }

    /// The number of keys and values that reads and writes have loaded.
    pub fn loads(&self) -> u64 {
        self.flash.loads()
    }

    /// The nanoseconds that each batch of reads took.
    pub fn latency(&self) -> &Histogram {
        &self.store.latency
    }

    /// `flash-test-budget`.
    #[inline]
    pub(super) fn test_budget(&self) -> Option<u64> {
        self.store.test_budget()
    }

    /// See [`FlashDevice::dir_error`].
    pub(crate) fn dir_error(&self) -> Option<&str> {
        self.store.device.dir_error()
    }

    /// Whether a replica with these settings moves keys to flash.
    #[inline]
    pub(super) fn is_on(&self, settings: &quorate_keyspace::Settings) -> bool {
        settings.get(Setting::FlashRam) > 0 || self.test_budget().is_some()
    }
}

/// Begins to restore a state that no member serves. If it has `flash-ram`, its keys go to a nameless file in `dir`.
/// `ram` decides instead of that setting.
///
/// # Errors
/// If the header is damaged.
pub fn scratch_restore(dir: &Path, ram: Option<u64>, header: &[u8]) -> Result<Restore, Corrupt> {
    let restore = Restore::new(header)?;
    let has_flash = ram.unwrap_or(restore.settings().get(Setting::FlashRam).unsigned_abs()) > 0;
    Ok(if has_flash { restore.with_flash(TenantFlash::scratch(dir).flash.clone()) } else { restore })
}

/// Like [`scratch_restore`], for the checkpoint of the stopped replica in `dir`. It reads and verifies each block to
/// which the checkpoint refers.
///
/// # Errors
/// If the header is damaged, or a segment cannot be opened.
pub fn verifying_restore(dir: &Path, header: &[u8]) -> io::Result<Result<Restore, Corrupt>> {
    let Some(header) = Description::header_within(header) else { return Ok(scratch_restore(dir, None, header)) };
    let scratch = TenantFlash::scratch(dir);
    let home = Home::inspect(&scratch, dir)?;
    Ok(Restore::new(header).map(|restore| restore.with_descriptors(scratch.flash.clone(), home.flash.clone())))
}
