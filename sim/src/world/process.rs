//! Runs the real server as the process of a machine.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use madsim::runtime::Handle;
use quorate::config::Settings;
use quorate::node::{self, Start};
use quorate_raft::NO_INTACT_REPLICA;

use crate::invariants::survival;
use crate::plan::MOST_UNEVEN;
use crate::plan::chance::Chance;
use crate::plan::mutant::Mutant;
use crate::record::coverage;
use crate::record::trace::{Kind, Mark};
use crate::world::machine::{ADMIN_PORT, CLIENT_PORT, Machine, PEER_PORT, Power, address, ip};
use crate::world::member::SimWorld;
use crate::world::{damage, witnesses};

/// Connects the machine to the network and starts its process.
pub fn boot(machine: &Arc<Machine>) {
    *machine.power.lock() = Power::On;
    // The network node must not keep the machine alive.
    let weak = Arc::downgrade(machine);
    let node = Handle::current()
        .create_node()
        .name(format!("machine-{}", machine.number))
        .ip(ip(&machine.context.plan, machine.number))
        .init(move || {
            let machine = weak.upgrade();
            async move {
                if let Some(machine) = machine {
                    process(machine).await;
                }
            }
        })
        .build();
    let rate = machine.context.plan.clock_rate(machine.number);
    quorate_raft::set_clock_rate(node.id(), rate);
    if rate != 1_000_000 {
        let percent = rate as f64 / 10_000.0 - 100.0;
        machine.record(Kind::Fault, format!("clock runs {percent:+.1} % too fast"));
    }
    *machine.node.lock() = Some(node.id());
}

/// Runs one process from start to end.
async fn process(machine: Arc<Machine>) {
    machine.lives.fetch_add(1, Relaxed);
    *machine.started_at.lock() = machine.context.trace.now();
    machine.record(Kind::Process, "starts");
    machine.mark(Mark::Starts);
    witnesses::lose_sight_of(&machine);
    let (world, plan) = (SimWorld(machine.clone()), &machine.context.plan);
    let numbers = 1..=machine.context.machine_count.load(Relaxed);
    let start = if machine.begins.load(Relaxed) {
        if machine.tuning().forms {
            let first = numbers.take(plan.machines);
            Start::Form { members: first.map(|number| address(plan, number, ADMIN_PORT)).collect(), rebuild: false }
        } else {
            Start::Bootstrap
        }
    } else {
        let others = numbers.filter(|other| *other != machine.number);
        Start::Join(others.map(|other| format!("http://{}", address(plan, other, ADMIN_PORT))).collect())
    };
    let stop = machine.stop.lock().clone();
    let text = match node::serve(settings(&machine), start, &world, stop).await {
        Ok(()) => "clean shutdown".to_owned(),
        Err(error) => {
            let words = format!("{error:#}");
            machine.note_failure(&words);
            // A member with silent damage can lose its last source to the flipped bits of other machines.
            let has_both_faults = plan.has_damage() && machine.context.oracles.copies.lock().is_corrupted;
            if words.contains(NO_INTACT_REPLICA) && (machine.damage.has_happened() || has_both_faults) {
                damage::gave_up(&machine, &words);
            } else if !machine.ruined.load(Relaxed) && !machine.faulty_disk.load(Relaxed) {
                survival::ended(machine.number, &words, &machine.context.trace);
            }
            if survival::is_damage(&words) && machine.flipped.swap(false, Relaxed) {
                machine.context.cover(coverage::FLIPS_FOUND);
            }
            format!("exited: {words}")
        }
    };
    machine.record(Kind::Process, text);
    machine.mark(Mark::Ends { killed: false });
    witnesses::look_at_closed_logs(&machine);
    machine.went_down(false);
}

fn role(machine: &Machine) -> &'static str {
    if machine.is_witness.load(Relaxed) {
        "witness"
    } else if machine.learner.load(Relaxed) {
        "learner"
    } else {
        "voter"
    }
}

fn settings(machine: &Machine) -> Settings {
    let tuning = machine.tuning();
    let plan = &machine.context.plan;
    let policy = if machine.has(Mutant::ProtectedKeysEvicted) { Some("allkeys-random") } else { plan.eviction };
    let policy = policy.or(plan.evicts_at_sites().then_some("volatile-lru"));
    let mut chance = Chance::new(plan.seed.rotate_left(20) ^ (machine.life() << 8) ^ machine.number as u64);
    let (factor, read_mode) = if tuning.is_uneven {
        (*chance.pick(&[1, 1, 2, MOST_UNEVEN]), *chance.pick(&["lease", "lease", "quorum", "quorum"]))
    } else {
        (machine.timeout_factor.load(Relaxed), tuning.read_mode)
    };
    let is_fast = tuning.fails_over_fast && !(tuning.is_uneven && chance.one_in(4));
    let pairs = [
        ("fast-failover", if is_fast { "yes" } else { "no" }.into()),
        ("port", CLIENT_PORT.to_string()),
        ("bind", ip(plan, machine.number).to_string()),
        ("protected-mode", "no".into()),
        ("peer", machine.address(PEER_PORT)),
        ("admin", machine.address(ADMIN_PORT)),
        ("secret", "between us".into()),
        ("admin-token", "token".into()),
        ("dir", "/data".into()),
        ("databases", plan.databases.to_string()),
        ("join-as", role(machine).into()),
        ("heartbeat-ms", tuning.heartbeat_ms.to_string()),
        ("election-timeout-ms", (tuning.election_ms * factor).to_string()),
        ("write-timeout", (tuning.write_timeout_ms + (factor - 1) * tuning.election_ms).to_string()),
        ("read-mode", if machine.has(Mutant::LocalReads) { "local" } else { read_mode }.to_owned()),
        ("follower-mode", tuning.follower_mode.to_owned()),
        ("apply-threads", plan.apply_threads(machine.number, machine.life()).to_string()),
        // Applying takes no simulated time, so no load would activate them.
        ("apply-threads-always-active", "yes".into()),
        ("check-interval", format!("{}s", tuning.check_interval_s)),
        ("shutdown-timeout", "2".into()),
        ("enable-debug-command", "yes".into()),
        ("notify-keyspace-events", "KA".into()),
        ("maxmemory", plan.maxmemory(machine.number).to_string()),
        ("memory-limit", super::memory::limit(plan).to_string()),
        ("maxmemory-policy", policy.unwrap_or("noeviction").into()),
        ("idempotency-ttl", if machine.has(Mutant::IdempotencyKeysForgotten) { "1" } else { "600" }.into()),
        // Scripts that exceed it really run that long.
        ("script-work-limit", "2".into()),
    ];
    let zone = ["a", "b", "c"][machine.number % 3].to_owned();
    let placement = [("zone", zone), ("replace-after", ["1s", "10m"][plan.seed as usize / 8 % 2].to_owned())];
    let flash = plan.flash_budget(machine.number, machine.life()).map(|bytes| ("flash-test-budget", bytes.to_string()));
    let pairs = pairs.iter().chain(placement.iter().filter(|_| plan.has_tenant)).chain(&flash);
    let pairs: Vec<(&str, &str)> = pairs.map(|(name, value)| (*name, value.as_str())).collect();
    Settings::of(&pairs).unwrap_or_else(|error| panic!("the settings of the simulation are not valid: {error}"))
}
