//! An engine with a flash file on a simulated disk.

use bytes::BytesMut;
use futures_util::FutureExt;
use quorate_common::config::Settings as MemberSettings;
use quorate_common::env::SystemEnv;
use quorate_common::metrics::Metrics;
use quorate_keyspace::entry::{UnitHead, UnitKind, encode_unit};
use quorate_keyspace::{Keyspace, LEVEL, MIN_FLASH_BUDGET, Proto, encode_create_unit, encode_level_unit};
use quorate_raft::StateMachine;
use quorate_storage::memdisk::MemDisk;

use super::*;
use crate::shard::flash::FlashDevice;

const KEYS: usize = 2000;
const VALUE_BYTES: usize = 500;

struct Replica {
    engine: Arc<Engine>,
    settings: MemberSettings,
    device: Arc<FlashDevice>,
    disk: MemDisk,
}

impl Replica {
    fn new(budget: i64) -> Self {
        let settings = MemberSettings::of(&[("flash-test-budget", &budget.to_string())]).unwrap();
        let (metrics, disk) = (Arc::<Metrics>::default(), MemDisk::new());
        let device = FlashDevice::of_member(&settings, Arc::new(SystemEnv), metrics.clone());
        device.use_disk(Arc::new(disk.clone()));
        let engine = Engine::new(Keyspace::new(1, [0, 0]), Arc::new(SystemEnv), metrics);
        let engine = Arc::new(engine.with_flash(TenantFlash::new(device.clone(), settings.clone())));
        let replica = Self { engine, settings, device, disk };
        replica.apply(&[encode_create_unit(1, [1, 2]), encode_level_unit(LEVEL)]);
        replica
    }

    fn entry(&self, units: &[Bytes]) -> Bytes {
        let mut entry = BytesMut::new();
        self.engine.encode_batch(units, &mut entry);
        entry.freeze()
    }

    fn apply(&self, units: &[Bytes]) -> String {
        String::from_utf8(self.engine.apply(&self.entry(units), true).unwrap().concat()).unwrap()
    }

    fn fill(&self) {
        let set = |n: usize| unit(&format!("SET {{a}}{n} {}", "v".repeat(VALUE_BYTES)));
        for first in (0..KEYS).step_by(50) {
            self.apply(&(first..first + 50).map(set).collect::<Vec<_>>());
        }
    }

    /// Runs the sweep's task until a condition holds.
    fn sweep_until(&self, holds: impl Fn() -> bool) {
        let wait = async {
            self.engine.wake_sweep();
            while !holds() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        run(async {
            tokio::select! {
                () = self.engine.clone().sweep_flash() => panic!("the sweep has ended"),
                () = wait => {}
            }
        });
    }
}

fn run<T>(task: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(task)
}

fn unit(line: &str) -> Bytes {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    encode_unit(head, [(0, &args[..])].into_iter())
}

#[test]
fn a_budget_is_a_share_of_the_ram_with_a_minimum() {
    assert_eq!([budget(0, 1, 2), budget(1 << 30, 1, 4), budget(1 << 30, 4, 1)], [0, 1 << 28, 1 << 30]);
    assert_eq!([budget(1 << 30, 0, 0), budget(1 << 30, 1, 1000)], [MIN_FLASH_BUDGET; 2]);
}

#[test]
fn buckets_of_unknown_shards_count_like_the_known_ones() {
    let tenant = Replica::new(-1).engine.tier.as_ref().unwrap().tenant.clone();
    let shard =
        || Engine::new(Keyspace::new(1, [0, 0]), Arc::new(SystemEnv), Arc::default()).with_flash(tenant.clone());
    let (first, second) = (shard(), shard());
    first.tier.as_ref().unwrap().note_data(100, 32);
    assert_eq!(tenant.whole_data(), 400);
    second.tier.as_ref().unwrap().note_data(50, 96);
    assert_eq!(tenant.whole_data(), 150);
    drop(second);
    assert_eq!(tenant.whole_data(), 400);
}

#[test]
fn an_idle_shard_follows_its_siblings_once_flash_is_on() {
    const RAM: u64 = 1 << 30;
    let replica = Replica::new(-1);
    let (engine, tenant) = (&replica.engine, &replica.engine.tier.as_ref().unwrap().tenant);
    let mut task = Box::pin(engine.clone().sweep_flash());
    replica.fill();
    assert!((&mut task).now_or_never().is_none());
    replica.apply(&[quorate_keyspace::encode_setting_unit("flash-ram", RAM.cast_signed())]);
    assert!((&mut task).now_or_never().is_none() && engine.flash_stats().budget == RAM);
    tenant.data.fetch_add(engine.current().data_bytes(), Relaxed);
    engine.memory().memory_pressure().notify();
    assert!((&mut task).now_or_never().is_none());
    assert_eq!(engine.flash_stats().budget, RAM / 2);
}

#[test]
fn entries_and_reads_load_their_keys_on_threads_that_may_wait() {
    let replica = Replica::new(0);
    let engine = &replica.engine;
    replica.apply(&[unit("MSET a 1 b 22")]);
    assert_eq!(movable(&engine.current().flash_usage()), 0);
    assert!(engine.apply_quickly(&replica.entry(&[unit("INCR a")]), true).is_none());
    assert!(!engine.load_entry(&replica.entry(&[unit("INCR a")])));
    assert!(engine.load_entry(&replica.entry(&[unit("SORT a BY w*")])));
    assert_eq!(replica.apply(&[unit("INCR a")]), ":2\r\n");
    assert!(!without_io(|| engine.current().string_len(0, b"b")).1.is_empty());
    assert_eq!(run(engine.look_at(engine.moment(), |view, _| view.string_len(0, b"b"))).0, 2);
    assert!(engine.flash_stats().cached > 0);
}

#[cfg(debug_assertions)]
#[test]
#[should_panic(expected = "Cannot block the current thread")]
fn a_task_must_not_read_flash() {
    let replica = Replica::new(0);
    replica.apply(&[unit("SET a 1")]);
    run(async { replica.engine.current().string_len(0, b"a") });
}

#[test]
fn entries_wait_for_the_sweep_and_the_task_reaches_the_budget() {
    const BUDGET: u64 = 200_000;
    let replica = Replica::new(BUDGET.cast_signed());
    replica.fill();
    assert!(replica.engine.flash_stats().memory() < 2 * BUDGET, "{:?}", replica.engine.flash_stats());
    replica.sweep_until(|| replica.engine.flash_stats().memory() <= BUDGET);
    assert!(replica.device.stats().data_bytes > (KEYS * VALUE_BYTES) as u64);

    replica.settings.assign(quorate_common::config::Id::FlashTestBudget, "-1");
    replica.sweep_until(|| !replica.engine.uses_flash());
    assert_eq!((replica.device.stats().used_bytes, replica.device.stats().data_bytes), (0, 0));
    assert_eq!(replica.engine.current().string_len(0, b"{a}7"), VALUE_BYTES);
}

#[test]
fn a_full_disk_keeps_keys_in_memory_until_it_has_room() {
    let replica = Replica::new(200_000);
    replica.disk.set_capacity(Some(0));
    replica.fill();
    let stats = replica.device.stats();
    assert!(stats.is_failing && stats.failed_writes > 0 && stats.used_bytes == 0, "{stats:?}");
    assert_eq!(replica.apply(&[unit("STRLEN {a}7")]), format!(":{VALUE_BYTES}\r\n"));
    replica.disk.set_capacity(None);
    replica.sweep_until(|| replica.engine.flash_stats().memory() <= 200_000);
    assert!(!replica.device.stats().is_failing);
}

#[test]
fn the_sweep_rests_while_it_cannot_free_anything() {
    let mut state = TierState { budget: Some(6400), ..TierState::default() };
    state.usage.resident = 10_000;
    let mut goals = Vec::new();
    while let Some(goal) = state.goal(false).filter(|_| goals.len() < 10) {
        goals.push(goal);
        state.end_circle(goal);
    }
    assert_eq!(goals[usize::from(IDLE_CIRCLES) - 1..], [SweepGoal::UnloadUnused, SweepGoal::UnloadAll]);
    state.usage.cached = 801;
    assert_eq!(state.goal(false), Some(SweepGoal::UnloadUnused));
}

#[test]
fn a_restore_puts_keys_on_flash_and_changes_no_chunk() {
    let (source, target) = (Replica::new(-1), Replica::new(200_000));
    source.fill();
    let chunks = |engine: &Engine| {
        let view = engine.view();
        let ids: Vec<u128> = view.chunks().map(|(id, _)| id).collect();
        view.read_ahead(&ids[..ids.len() / 2]);
        let encoded = |id: &u128| {
            let mut bytes = Vec::new();
            view.encode(*id, &mut bytes);
            (*id, bytes)
        };
        ids.iter().map(encoded).collect::<Vec<_>>()
    };
    let mut restore = target.engine.restore(&source.engine.view().header(), false).unwrap();
    assert!(restore.may_block());
    chunks(&source.engine).iter().for_each(|(id, bytes)| restore.add(*id, bytes).unwrap());
    target.engine.install(restore.finish().unwrap());
    assert_eq!(movable(&target.engine.current().flash_usage()), 0);
    assert!(target.engine.paged_bytes() > 0 && source.engine.paged_bytes() == 0);
    assert!(chunks(&target.engine) == chunks(&source.engine));
}

#[test]
fn only_replicas_on_flash_obey_its_limit() {
    let replica = Replica::new(200_000);
    let (own, other) = (replica.engine.memory(), replica.engine.memory().for_tenant());
    replica.fill();
    assert!(!own.is_memory_used_up());
    replica.settings.assign(quorate_common::config::Id::FlashMaxBytes, "100kb");
    assert!(own.is_memory_used_up() && !other.is_memory_used_up());
}
