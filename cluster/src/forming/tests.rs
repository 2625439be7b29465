//! Runs the decisions of `rounds.rs` through many orders of starts, kills and lost messages.

use super::*;
use crate::api::Candidate;

const MACHINES: usize = 3;

fn list() -> Vec<String> {
    sorted(&["http://c:1/", "a:1", "b:1"].map(str::to_owned), false)
}

/// A machine: the group whose identity is on its disk, and its process.
#[derive(Default)]
struct Machine {
    disk: Option<u64>,
    process: Option<Process>,
}

struct Process {
    rounds: Rounds,
    is_witness: bool,
    /// Answers of this round.
    reports: [Option<ProcessState>; MACHINES],
    /// The member that it asks to add it.
    asks: Option<usize>,
    /// The group that has added it, before the answer arrives.
    added_by: Option<u64>,
}

/// Three machines in an order of events that depends on a seed.
struct World {
    machines: [Machine; MACHINES],
    random: u64,
    runs: u64,
    groups: u64,
    lost_messages: u64,
    /// The first machine starts as a witness half of the time.
    has_witness: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let machines = std::array::from_fn(|_| Machine::default());
        Self { machines, random: seed * 2 + 1, runs: 0, groups: 0, lost_messages: 0, has_witness: seed % 4 >= 2 }
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }

    fn start(&mut self, at: usize) {
        if self.machines[at].process.is_none() {
            self.runs += 1;
            let own = Candidate { run: self.runs, initial_members: list(), joining: false };
            let reports = std::array::from_fn(|_| None);
            let is_witness = self.has_witness && at == 0 && self.below(2) == 0;
            self.machines[at].process =
                Some(Process { rounds: Rounds::new(own), is_witness, reports, asks: None, added_by: None });
        }
    }

    fn report_of(&self, at: usize) -> ProcessState {
        let Machine { disk, process } = &self.machines[at];
        match process {
            None => ProcessState::Unknown("connection refused".to_owned()),
            Some(_) if disk.is_some() => ProcessState::Member,
            Some(process) => {
                let joining = process.asks.is_some() || process.rounds.passes_over_witness();
                let candidate = Candidate { joining, ..process.rounds.own.clone() };
                if process.is_witness { ProcessState::Witness(candidate) } else { ProcessState::Candidate(candidate) }
            }
        }
    }

    /// Executes the next step of a process without a group. With `lost`, its message is lost.
    fn proceed(&mut self, at: usize, lost: bool) {
        let place = self.below(MACHINES as u64) as usize;
        let seen = if lost { ProcessState::Unknown("no response".to_owned()) } else { self.report_of(place) };
        self.lost_messages += u64::from(lost);
        let group_of_asked = |world: &Self, asked: usize| {
            let machine = &world.machines[asked];
            machine.disk.filter(|_| machine.process.is_some() && !lost)
        };
        if self.machines[at].disk.is_some() {
            return;
        }
        let Some(process) = &self.machines[at].process else { return };
        match (process.asks, process.added_by) {
            (Some(_), Some(group)) => {
                let machine = &mut self.machines[at];
                machine.disk = (!lost).then_some(group);
                let process = machine.process.as_mut().expect("it runs");
                (process.asks, process.added_by) = (None, None);
            }
            (Some(asked), None) => {
                let group = group_of_asked(self, asked);
                let process = self.machines[at].process.as_mut().expect("it runs");
                process.added_by = group;
                process.asks = process.asks.filter(|_| group.is_some());
            }
            _ => self.look(at, place, seen),
        }
    }

    fn look(&mut self, at: usize, place: usize, seen: ProcessState) {
        let process = self.machines[at].process.as_mut().expect("it runs");
        process.reports[place] = Some(seen);
        if process.reports.iter().any(Option::is_none) {
            return;
        }
        let reports = std::mem::replace(&mut process.reports, std::array::from_fn(|_| None));
        match process.rounds.decide(&reports.map(|report| report.expect("all have answered"))) {
            FormingStep::Create => {
                assert!(!process.is_witness, "a witness creates the cluster");
                for other in &self.machines {
                    let added = other.process.as_ref().and_then(|process| process.added_by);
                    assert_eq!((other.disk, added), (None, None), "another cluster exists");
                }
                self.groups += 1;
                self.machines[at].disk = Some(self.groups);
            }
            FormingStep::Join(places) => process.asks = places.first().copied(),
            FormingStep::LookAgain | FormingStep::Wait(_) => {}
        }
    }
}

/// Goes through many orders of starts, kills, lost disks and lost messages.
#[test]
fn no_order_of_events_makes_two_groups() {
    let (mut founded_again, mut lost_messages) = (0, 0);
    for seed in 0..4000 {
        let loses_disks = seed % 2 == 1;
        let mut world = World::new(seed);
        for _ in 0..400 {
            let at = world.below(MACHINES as u64) as usize;
            match world.below(24) {
                0..4 => world.start(at),
                4 => world.machines[at].process = None,
                5 if loses_disks => world.machines[at] = Machine::default(),
                event => world.proceed(at, event < 9),
            }
        }
        founded_again += u64::from(world.groups > 1);
        lost_messages += world.lost_messages;
        if loses_disks {
            continue;
        }
        (0..MACHINES).for_each(|at| world.start(at));
        for _ in 0..1000 {
            (0..MACHINES).for_each(|at| world.proceed(at, false));
        }
        let groups = world.machines.each_ref().map(|machine| machine.disk);
        assert_eq!((groups, world.groups), ([Some(1); MACHINES], 1), "seed {seed}");
    }
    assert!(founded_again > 0 && lost_messages > 0, "no disk or no message was lost");
}

#[test]
fn a_majority_of_the_list_votes() {
    let member = |id, votes, wants_vote| (id, Member { wants_vote, ..Member::default() }, votes);
    let mut members = vec![member(1, true, true), member(2, false, true)];
    assert!(majority_votes(&members, 1) && !majority_votes(&members, 2) && !majority_votes(&members, 3));
    members[1].2 = true;
    assert!(majority_votes(&members, 3) && !majority_votes(&members, 4));
    members.push(member(3, false, false));
    assert!(majority_votes(&members, 4), "learners never vote");
}

#[test]
fn it_waits_for_everybody_and_says_for_whom() {
    let candidate = |run| Candidate { run, initial_members: list(), joining: false };
    let mut rounds = Rounds::new(candidate(1));
    let mut wait = |reports: [ProcessState; 3]| match rounds.decide(&reports) {
        FormingStep::Wait(reason) => reason,
        step => panic!("{step:?}"),
    };
    let empty = |run| ProcessState::Candidate(candidate(run));
    let refused = ProcessState::Unknown("connection refused".to_owned());
    assert_eq!(wait([empty(1), refused, empty(3)]), "waiting for b:1 (connection refused)");
    let other = ProcessState::Candidate(Candidate { initial_members: vec!["a:1".to_owned()], ..candidate(2) });
    let joining = ProcessState::Candidate(Candidate { joining: true, ..candidate(3) });
    let reason = wait([empty(1), other, joining]);
    assert!(reason.contains("b:1 (it was started") && reason.contains("c:1 (it is joining a cluster)"), "{reason}");
    assert!(wait([empty(1), empty(2), empty(2)]).contains("c:1 (another address leads to the same process)"));
    assert_eq!(wait([empty(2), empty(1), empty(3)]), "waiting for a:1 to create the cluster");
}

#[test]
fn a_restart_between_the_rounds_needs_another_one() {
    let candidate = |run| Candidate { run, initial_members: list(), joining: false };
    let mut rounds = Rounds::new(candidate(1));
    let mut decide = |runs: [u64; 3]| rounds.decide(&runs.map(|run| ProcessState::Candidate(candidate(run))));
    assert_eq!(decide([1, 2, 3]), FormingStep::LookAgain);
    assert_eq!(decide([1, 4, 3]), FormingStep::LookAgain);
    assert_eq!(decide([1, 4, 3]), FormingStep::Create);
    let joined = [ProcessState::Candidate(candidate(1)), ProcessState::Member, ProcessState::Unknown(String::new())];
    assert_eq!(rounds.decide(&joined), FormingStep::Join(vec![1]));
}

#[test]
fn the_first_member_with_data_creates_the_group() {
    let candidate = |run| Candidate { run, initial_members: list(), joining: false };
    let copy = |run| ProcessState::Candidate(candidate(run));
    let witness = |run| ProcessState::Witness(candidate(run));
    let states = [witness(1), copy(2), copy(3)];
    let wait = |reason: &str| FormingStep::Wait(reason.to_owned());

    assert_eq!(Rounds::new(candidate(1)).decide(&states), wait("waiting for b:1 to create the cluster"));

    let mut rounds = Rounds::new(candidate(2));
    assert_eq!(rounds.decide(&states), FormingStep::LookAgain);
    assert!(rounds.passes_over_witness());
    assert_eq!(rounds.decide(&states), FormingStep::Create);

    let single_copy = [witness(1), copy(2), witness(3)];
    assert_eq!(rounds.decide(&single_copy), wait("a witness needs two members with data in --initial-members"));
    assert!(!rounds.passes_over_witness());
}
