//! A machine with little headroom: its resident memory, and the temporary files to which its member spills and stages.
//!
//! Simulated members share one allocator, and have little data. So the machine makes up how near its member is to the
//! limit.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_storage::disk::DiskFile;

use crate::plan::Fault;
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::record::trace::Kind;
use crate::world::machine::Machine;

/// The `memory-limit` in such a run.
pub const LIMIT: u64 = 1000 << 20;
/// Resident sizes that cause low, high and critical pressure.
const LOW: u64 = 500 << 20;
const HIGH: u64 = 870 << 20;
const CRITICAL: u64 = 920 << 20;
/// In a random run, the pressure can change after this time.
const PHASE: Duration = Duration::from_millis(700);
/// The duration of work that uses a temporary file. It is long, so that requests and faults meet that work.
const DISK_TIME: Duration = Duration::from_millis(80);

/// The events of a temporary file.
pub const WRITES: &str = "writes a temporary file";
pub const READS: &str = "reads a temporary file";

pub fn resident_bytes(machine: &Machine) -> u64 {
    let plan = &machine.context.plan;
    if plan.scenario.is_some() {
        return CRITICAL;
    }

    let phase = (machine.context.trace.now().as_millis() / PHASE.as_millis()) as u64;
    *Chance::new(plan.seed ^ phase << 8 ^ machine.number as u64).pick(&[LOW, HIGH, CRITICAL, CRITICAL])
}

pub fn is_temporary(path: &Path) -> bool {
    path.ends_with("scratch.tmp")
}

/// A temporary file. In random runs, its process may be killed while it is used, and it may find the disk full.
pub struct TemporaryFile {
    machine: Weak<Machine>,
    bytes: Mutex<Vec<u8>>,
    writes: AtomicU64,
    was_read: AtomicBool,
}

impl TemporaryFile {
    pub fn new(machine: Weak<Machine>) -> Self {
        Self { machine, bytes: Mutex::default(), writes: AtomicU64::new(0), was_read: AtomicBool::new(false) }
    }

    /// Whether a fault of the plan strikes this operation.
    fn suffers(machine: &Machine, fault: Fault) -> bool {
        let context = &machine.context;
        context.plan.faults.contains(&fault) && !context.is_healed() && madsim::rand::random::<u64>().is_multiple_of(4)
    }

    fn record(&self, event: &str) {
        let Some(machine) = self.machine.upgrade() else { return };
        machine.record(Kind::Process, event);
        machine.context.cover(coverage::TEMPORARY_FILES);

        if Self::suffers(&machine, Fault::Kill) {
            machine.context.cover(coverage::KILLS_AT_TEMPORARY_FILES);
            machine.context.operator().spawn(kill_for_a_while(machine.clone()));
        }
    }
}

async fn kill_for_a_while(machine: Arc<Machine>) {
    machine.kill(false);
    tokio::time::sleep(Duration::from_millis(200)).await;
    machine.start();
}

fn take_time() {
    assert!(quorate_raft::delay_blocking_work(DISK_TIME), "a shared thread uses a temporary file");
}

impl DiskFile for TemporaryFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        take_time();
        if !self.was_read.swap(true, Relaxed) {
            self.record(READS);
        }

        let range = offset as usize..offset as usize + buf.len();
        buf.copy_from_slice(self.bytes.lock().get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        take_time();
        if self.writes.fetch_add(1, Relaxed) == 0 {
            self.record(WRITES);
        }
        if self.machine.upgrade().is_some_and(|machine| Self::suffers(&machine, Fault::DiskTrouble)) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        self.allocate(offset + data.len() as u64)?;
        self.bytes.lock()[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.bytes.lock().len() as u64)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.bytes.lock().resize(bytes as usize, 0);
        Ok(())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes.max(self.size()?))
    }
}
