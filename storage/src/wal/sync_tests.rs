//! Tests of `appendfsync`: what is acknowledged when, and what each policy may lose. The property test in `crash_tests`
//! covers the policies, too.

use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Done, SyncNeed, SyncPolicy, Wal, WalConfig, WalDriver};
use crate::disk::{Disk, DiskFile, LockGuard};
use crate::memdisk::MemDisk;

const DIR: &str = "/wal";

fn config(sync: SyncPolicy) -> WalConfig {
    WalConfig { segment_bytes: 64 << 10, sync, ..WalConfig::default() }
}

fn manual(disk: &MemDisk, sync: SyncPolicy) -> (Wal, WalDriver) {
    let opened = Wal::open_manual(Arc::new(disk.clone()), Path::new(DIR), config(sync), Box::new(|| {}));
    let (wal, driver, _) = opened.unwrap();
    (wal, driver)
}

fn waiting() -> (Done, mpsc::Receiver<io::Result<()>>) {
    let (give, take) = mpsc::channel();
    (Box::new(move |result| drop(give.send(result))), take)
}

fn append(wal: &Wal, index: u64) -> mpsc::Receiver<io::Result<()>> {
    let (done, result) = waiting();
    wal.group(1).append(vec![(index, Bytes::from(vec![7; 300]))], done);
    result
}

#[test]
fn entries_are_acknowledged_without_a_sync_and_votes_are_not() {
    for policy in [SyncPolicy::EverySecond, SyncPolicy::Never] {
        let disk = MemDisk::new();
        let (wal, mut driver) = manual(&disk, policy);
        let syncs = |wal: &Wal| wal.stats().sync_us.count();
        let result = append(&wal, 1);
        driver.run_once();
        result.try_recv().unwrap().unwrap();
        assert_eq!((syncs(&wal), wal.stats().unsynced_batches), (0, 1), "{policy:?}");
        let (done, result) = waiting();
        wal.group(1).save_vote(Bytes::from_static(b"v"), done);
        driver.run_once();
        result.try_recv().unwrap().unwrap();
        // The vote's sync covers everything before it.
        assert_eq!((syncs(&wal), wal.stats().unsynced_batches), (1, 0), "{policy:?}");
        append(&wal, 2);
        driver.run_once();
        let (done, result) = waiting();
        wal.group(1).sync(done);
        driver.run_once();
        result.try_recv().unwrap().unwrap();
        assert_eq!((syncs(&wal), wal.stats().unsynced_batches), (2, 0), "who asks for a sync gets one: {policy:?}");
    }
}

#[test]
fn a_kill_of_the_process_loses_nothing_under_any_policy() {
    for policy in [SyncPolicy::Always, SyncPolicy::EverySecond, SyncPolicy::Never] {
        let disk = MemDisk::new();
        let (wal, mut driver) = manual(&disk, policy);
        for index in 1..=20 {
            append(&wal, index);
            driver.run_once();
        }
        drop((wal, driver));
        let (wal, _driver) = manual(&disk.restart(), policy);
        assert_eq!(wal.group(1).last_index(), Some(20), "{policy:?}");
    }
}

#[test]
fn a_power_cut_loses_only_what_the_policy_allows() {
    let mut lost = [0; 3];
    for (at, policy) in [SyncPolicy::Always, SyncPolicy::EverySecond, SyncPolicy::Never].into_iter().enumerate() {
        for seed in 0..60 {
            let disk = MemDisk::new();
            let (wal, mut driver) = manual(&disk, policy);
            for index in 1..=10 {
                append(&wal, index);
                driver.run_once();
            }
            // The log idles, and everysec syncs.
            driver.idle();
            for index in 11..=20 {
                append(&wal, index);
                driver.run_once();
            }
            drop((wal, driver));
            let (wal, _driver) = manual(&disk.crash(seed), policy);
            let last = wal.group(1).last_index().unwrap_or(0);
            match policy {
                SyncPolicy::Always => assert_eq!(last, 20),
                SyncPolicy::EverySecond => assert!(last >= 10, "seed {seed}: only {last}"),
                SyncPolicy::Never => {}
            }
            lost[at] += u64::from(last < 20);
        }
    }
    assert!(lost[0] == 0 && lost[1] > 10 && lost[2] > 10, "{lost:?}");
}

/// Repeats `step` until it returns true. The limit only separates "never" from a slow machine.
fn repeat_until(what: &str, mut step: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !step() {
        assert!(Instant::now() < deadline, "gave up waiting until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Appends an entry to a log with its own thread, calls `await_sync`, and asserts that a power cut keeps the entry.
fn assert_everysec_keeps_an_entry(seeds: u64, await_sync: impl Fn(&Wal)) {
    for seed in 0..seeds {
        let disk = MemDisk::new();
        let (wal, _) = Wal::open(Arc::new(disk.clone()), Path::new(DIR), config(SyncPolicy::EverySecond)).unwrap();
        append(&wal, 1).recv().unwrap().unwrap();
        await_sync(&wal);

        let (reopened, _driver) = manual(&disk.crash(seed), SyncPolicy::EverySecond);
        assert!(reopened.group(1).last_index().is_some(), "seed {seed} has lost the entry");
    }
}

#[test]
fn everysec_syncs_without_further_writes() {
    assert_everysec_keeps_an_entry(10, |wal| {
        repeat_until("the idle log syncs", || {
            let stats = wal.stats();
            stats.unsynced_batches == 0 && stats.sync_us.count() > 0
        });
    });
}

#[test]
fn everysec_syncs_a_log_that_is_never_idle() {
    assert_everysec_keeps_an_entry(2, |wal| {
        let syncs_before = wal.stats().sync_us.count();
        let mut index = 1;
        repeat_until("the age of the oldest entry causes a sync", || {
            index += 1;
            append(wal, index).recv().unwrap().unwrap();
            wal.stats().sync_us.count() > syncs_before
        });
    });
}

#[test]
fn a_sync_in_the_background_that_fails_ends_the_log() {
    let disk = MemDisk::new();
    // Large enough for everything written until the sync is due, so that it fails in the background and not at a
    // segment's end.
    let config = WalConfig { segment_bytes: 32 << 20, ..config(SyncPolicy::EverySecond) };
    let (wal, _) = Wal::open(Arc::new(disk.clone()), Path::new(DIR), config).unwrap();
    append(&wal, 1).recv().unwrap().unwrap();
    let mut index = 1;
    while wal.stats().spare_segments == 0 {
        // Preparing the next segment needs syncs of its own.
        index += 1;
        append(&wal, index).recv().unwrap().unwrap();
    }
    while wal.failed().is_none() {
        disk.fail_sync_after(0);
        index += 1;
        let _ = append(&wal, index).recv();
    }
    assert!(wal.failed().unwrap().to_string().contains("cannot sync"), "{:?}", wal.failed());
    assert!(append(&wal, index + 1).recv().unwrap().is_err(), "nothing is taken any more");
}

/// The kernel reports a failed sync once, and the next sync succeeds. Writing on would then record that everything
/// before is durable.
#[test]
fn nothing_is_written_after_a_failed_sync_while_idle() {
    let disk = MemDisk::new();
    let (wal, mut driver) = manual(&disk, SyncPolicy::EverySecond);
    append(&wal, 1);
    driver.run_once();
    // An operation that is queued when the log idles, and that needs the next segment.
    let (done, waits) = waiting();
    wal.group(1).append(vec![(2, Bytes::from(vec![7; 64 << 10]))], done);
    disk.fail_sync_after(0);
    driver.idle();
    assert!(wal.failed().unwrap().to_string().contains("cannot sync"), "{:?}", wal.failed());
    assert!(waits.try_recv().unwrap().is_err());
    drop((wal, driver));
    let disk = disk.restart();
    let (wal, _driver) = manual(&disk, SyncPolicy::EverySecond);
    assert_eq!(wal.group(1).last_index(), Some(1));
    // Everything that was recovered is durable by now.
    let (wal, _driver) = manual(&disk.crash(1), SyncPolicy::EverySecond);
    assert_eq!(wal.group(1).last_index(), Some(1));
}

#[test]
fn a_stricter_policy_applies_at_once() {
    let disk = MemDisk::new();
    let (wal, mut driver) = manual(&disk, SyncPolicy::Never);
    append(&wal, 1);
    driver.run_once();
    driver.idle();
    assert_eq!(wal.stats().sync_us.count(), 0, "no sync is promised, so none is made");
    wal.set_sync_policy(SyncPolicy::Always);
    driver.idle();
    assert_eq!((wal.stats().sync_us.count(), wal.stats().unsynced_batches), (1, 0));
    let result = append(&wal, 2);
    driver.run_once();
    result.try_recv().unwrap().unwrap();
    assert_eq!(wal.stats().sync_us.count(), 2);
}

fn append_to(wal: &Wal, group: u64, index: u64, need: SyncNeed) -> mpsc::Receiver<io::Result<()>> {
    let (done, result) = waiting();
    wal.group(group).append_with([(index, Bytes::from(vec![7; 300]), None)].into_iter(), need, done);
    result
}

#[test]
fn an_append_overrides_any_policy_in_either_direction() {
    for policy in [SyncPolicy::Always, SyncPolicy::EverySecond, SyncPolicy::Never] {
        // Returns whether the last acknowledged append survives each of several power failures.
        let survives = |needs: &[SyncNeed], idles: bool| {
            (0..10).all(|seed| {
                let disk = MemDisk::new();
                let (wal, mut driver) = manual(&disk, policy);
                for (index, need) in (1..).zip(needs) {
                    let result = append_to(&wal, 1, index, *need);
                    driver.run_once();
                    result.try_recv().unwrap().unwrap();
                }
                if idles {
                    driver.idle();
                }
                manual(&disk.crash(seed), policy).0.group(1).last_index() == Some(needs.len() as u64)
            })
        };

        assert!(!survives(&[SyncNeed::Soon], false), "{policy:?}");
        assert!(survives(&[SyncNeed::Soon], true), "{policy:?}");
        assert!(survives(&[SyncNeed::Now], false), "{policy:?}");
        assert!(survives(&[SyncNeed::Soon, SyncNeed::Now], false), "{policy:?}");
    }
}

/// A disk whose syncs wait while a test holds the lock.
#[derive(Clone)]
struct SlowSyncs<T>(T, Arc<Mutex<()>>);

impl Disk for SlowSyncs<MemDisk> {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(SlowSyncs(self.0.open(path)?, self.1.clone())))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(SlowSyncs(self.0.create(path)?, self.1.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<LockGuard> {
        self.0.lock(path)
    }
}

impl DiskFile for SlowSyncs<Arc<dyn DiskFile>> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(data, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        drop(self.1.lock());
        self.0.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.0.allocate(bytes)
    }
}

#[test]
fn only_the_groups_that_need_a_sync_wait_for_it() {
    const LONG: Duration = Duration::from_secs(30);

    for fails in [false, true] {
        let disk = SlowSyncs(MemDisk::new(), Arc::default());
        let (wal, _) = Wal::open(Arc::new(disk.clone()), Path::new(DIR), config(SyncPolicy::Always)).unwrap();
        while wal.stats().spare_segments == 0 {
            // Preparing the next segment needs syncs of its own.
            let (done, synced) = waiting();
            wal.group(1).sync(done);
            synced.recv().unwrap().unwrap();
            std::thread::sleep(Duration::from_millis(10));
        }

        let slow_disk = disk.1.lock();
        append_to(&wal, 1, 1, SyncNeed::Soon).recv_timeout(LONG).unwrap().unwrap();
        let of_ledger = append_to(&wal, 2, 1, SyncNeed::Policy);
        let behind_it = append_to(&wal, 2, 2, SyncNeed::Soon);
        for index in 2..4 {
            append_to(&wal, 1, index, SyncNeed::Soon).recv_timeout(LONG).expect("the cache does not wait").unwrap();
        }
        assert!(of_ledger.try_recv().is_err() && behind_it.try_recv().is_err());
        assert!(wal.pending_batch().is_some(), "the watchdog sees the sync");

        if fails {
            disk.0.fail_sync_after(0);
        }
        drop(slow_disk);
        for result in [of_ledger, behind_it] {
            assert_eq!(result.recv_timeout(LONG).unwrap().is_err(), fails);
        }
        assert_eq!(wal.failed().is_some(), fails);
    }
}
