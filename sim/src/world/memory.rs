//! A machine with little headroom: its memory, and the temporary files to which its member spills and stages.
//!
//! Simulated members share one allocator, and have little data. So a member's sample is the sum of its accounts, and
//! the machine makes up the rest: gaps between keys, and the kernel's memory. Above its limit, the member is killed.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_storage::disk::DiskFile;

use crate::invariants::memory;
use crate::plan::chance::Chance;
use crate::plan::{Fault, Plan};
use crate::record::coverage;
use crate::record::trace::Kind;
use crate::world::machine::Machine;

/// The `memory-limit` in such a run.
const LIMIT: u64 = 1000 << 20;
/// Gaps that cause low, high and critical pressure.
const LOW: u64 = 500 << 20;
const HIGH: u64 = 870 << 20;
const CRITICAL: u64 = 910 << 20;
/// The most memory that the kernel holds for a member.
const KERNEL_MB: u64 = 10;
/// The limit of a tiny machine, and its gaps. They leave 5 MB below the critical mark.
const TINY_LIMIT: u64 = 100 << 20;
const TINY_GAPS: u64 = 75 << 20;
/// In a random run, the pressure can change after this time.
const PHASE: Duration = Duration::from_millis(700);
/// The duration of work that uses a temporary file. It is long, so that requests and faults meet that work.
const DISK_TIME: Duration = Duration::from_millis(80);

/// The events of a temporary file.
pub const WRITES: &str = "writes a temporary file";
pub const READS: &str = "reads a temporary file";

/// The `memory-limit` of the plan's members; 0: none.
pub fn limit(plan: &Plan) -> u64 {
    if plan.has_tiny_machines {
        TINY_LIMIT
    } else if plan.has_little_headroom {
        LIMIT
    } else {
        0
    }
}

/// The resident memory that no account of the member has.
pub fn gap_bytes(machine: &Machine) -> u64 {
    let plan = &machine.context.plan;
    if plan.has_tiny_machines {
        TINY_GAPS
    } else if plan.scenario.is_some() {
        CRITICAL
    } else {
        *chance_of_phase(machine).pick(&[LOW, HIGH, CRITICAL, CRITICAL])
    }
}

pub fn kernel_bytes(machine: &Machine) -> u64 {
    if machine.context.plan.has_tiny_machines {
        return 0;
    }
    *chance_of_phase(machine).pick(&[0, KERNEL_MB / 2, KERNEL_MB]) << 20
}

fn chance_of_phase(machine: &Machine) -> Chance {
    let phase = (machine.context.trace.now().as_millis() / PHASE.as_millis()) as u64;
    Chance::new(machine.context.plan.seed ^ phase << 8 ^ machine.number as u64)
}

/// Whether the kernel kills a member whose accounts have reached this size. That fails the run.
pub fn is_killed_at(machine: &Machine, accounted_bytes: u64) -> bool {
    let limit = limit(&machine.context.plan);
    let used = accounted_bytes + gap_bytes(machine) + kernel_bytes(machine);
    if limit == 0 || used <= limit {
        return false;
    }

    let words = format!("machine {} is killed for memory: it uses {used} of {limit} bytes", machine.number);
    machine.context.trace.violation(memory::BELOW_LIMIT, words);
    true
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
