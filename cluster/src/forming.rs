//! Forms a group: processes that are started with the same `--initial-members`, in any order, agree on one member that
//! creates the group, and the others join it.
//!
//! Each process without data asks all listed members for their state, itself included. Then it decides:
//!
//! * One of them belongs to a group: join that group. If the group has a member at this process's address, that member
//!   has lost its disk, so the group removes it first, and this process gets a new id. The member's admin address must
//!   lead to this process. Otherwise the peer address is wrong, perhaps copied, and belongs to a healthy member.
//! * All report empty directories, twice in a row and without a restart in between: the first in the sorted list
//!   creates the group, and the others wait for it.
//! * Otherwise: wait, and report the missing members.
//!
//! Invariant: when a group is created, no listed member belongs to another one. These races are considered:
//!
//! * Only one member ever creates a group, so a second group could only arise if that member has lost its disk. It then
//!   finds the first group through any other listed member.
//! * A message is lost or late: without an answer from every listed member, no group is created.
//! * Answers of one round are from different moments. A member could answer, then join through another one that loses
//!   its disk before it answers. Two equal rounds exclude this: between them was a moment at which no listed member
//!   belonged to a group, because a process never leaves the group that it has joined.
//! * A process that has asked a group to add it may already belong to it. It reports this, and does not count as an
//!   empty directory.
//! * A process is killed while it creates or joins the group. Its identity is on disk before another member can depend
//!   on it, so it continues, or it has changed nothing. The group returns the same id if the answer was lost.
//!
//! At first, the member that creates the group (the founder) is its only voter. Its clients get `-LOADING` until a
//! majority of the listed members votes, so that no write is acknowledged on one disk only. This protects only clients
//! of the process that has created the group: not after its restart, and not for writes through members that have
//! joined.
//!
//! Empty directories cannot show that a group exists: all listed members may lose their disks while unlisted ones
//! continue it. `expected-group` says so. A process with this setting only ever joins. It reports that it is joining
//! from its start, so that no other listed process creates a group either.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::{Member, MemberId};
use tokio::time::{sleep, timeout};

use crate::api::{AddMember, ApiError, Candidate, NotJoined, StatusView};
use crate::join::{Access, Failure, Identity, JoinError, Target, ask, parse};
use crate::leave::{FormerSelf, try_to_remove};
use crate::waiting::Waiting;

/// Timeout for the state of one member.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two rounds. It is constant, because the other processes may start at any time, and cannot notify this
/// one.
const PAUSE: Duration = Duration::from_millis(300);

/// The result for this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Formed {
    /// This process creates the group.
    Founder,
    /// A group has added it.
    Member(Identity),
}

/// The addresses in the form in which members compare them: without the scheme that an address without one has.
/// `https`: see [`Access::https`].
pub fn sorted(initial_members: &[String], https: bool) -> Vec<String> {
    let scheme = if https { "https://" } else { "http://" };
    let plain = |url: &String| url.trim_start_matches(scheme).trim_end_matches('/').to_owned();
    let mut all: Vec<String> = initial_members.iter().map(plain).collect();
    all.sort();
    all.dedup();
    all
}

/// Whether a majority of the `listed` initial members votes, apart from those that have joined as learners.
pub fn majority_votes(members: &[(MemberId, Member, bool)], listed: usize) -> bool {
    let voters = members.iter().filter(|(_, _, votes)| *votes).count();
    let learners = members.iter().filter(|(_, member, _)| !member.wants_vote).count();
    voters > listed.saturating_sub(learners) / 2
}

/// Waits until this process must create the group of the initial members in `waiting`, or has joined it.
pub async fn form(waiting: &Waiting, access: &Access, wish: &AddMember) -> Result<Formed, JoinError> {
    waiting.set_joining(access.group.is_some());
    let mut rounds = Rounds::new(waiting.candidate());
    let targets = Target::all(&rounds.own.initial_members, access)?;
    loop {
        match rounds.decide(&join_all(targets.iter().map(|target| look(target, access))).await) {
            FormingStep::Create | FormingStep::LookAgain | FormingStep::Wait(_) if let Some(group) = &access.group => {
                waiting.explain(&format!(
                    "no listed member belongs to cluster {group}, which 'expected-group' names: start one of its \
                     members, or add the admin address of a running one to --initial-members"
                ));
            }
            FormingStep::Create => return Ok(Formed::Founder),
            FormingStep::LookAgain => continue,
            FormingStep::Wait(reason) => waiting.explain(&reason),
            FormingStep::Join(places) => {
                waiting.set_joining(true);
                for place in places {
                    if let Some(identity) = join_through(&targets[place], access, wish, waiting).await? {
                        return Ok(Formed::Member(identity));
                    }
                }
                waiting.set_joining(access.group.is_some());
            }
        }
        sleep(PAUSE).await;
    }
}

/// Asks a member to add this one. `None`: not yet.
async fn join_through(
    target: &Target,
    access: &Access,
    wish: &AddMember,
    waiting: &Waiting,
) -> Result<Option<Identity>, JoinError> {
    let problem = match ask(target, access, wish).await {
        Ok(added) => {
            tracing::info!(member = added.id, group = added.group, "joined the cluster");
            return Ok(Some(added));
        }
        Err(Failure::Refused(error)) if error.code == ApiError::ADDRESS_IN_USE => {
            let former = FormerSelf { identity: None, peer: wish.peer.clone(), run: waiting.candidate().run };
            match try_to_remove(target, access, &former).await {
                Ok(()) => return Ok(None),
                Err(problem) => problem,
            }
        }
        Err(Failure::Refused(error)) => return Err(JoinError::Refused { url: target.url.clone(), error }),
        Err(Failure::Later(problem)) => format!("{} cannot add it yet: {problem}", target.url),
    };
    waiting.explain(&problem);
    Ok(None)
}

/// The state of a listed member.
#[derive(Clone, Debug)]
enum Report {
    /// The process is a member of a group.
    Member,
    /// The process belongs to no group yet.
    Candidate(Candidate),
    /// The state could not be read, for this reason.
    Unknown(String),
}

async fn look(target: &Target, access: &Access) -> Report {
    let body = match timeout(STATE_TIMEOUT, target.request("GET", "/v1/status", access, b"")).await {
        Ok(Ok((_, body))) => body,
        Ok(Err(error)) => return Report::Unknown(error.to_string()),
        Err(_) => return Report::Unknown("no response".to_owned()),
    };
    if parse::<StatusView>(&body).is_ok() {
        return Report::Member;
    }
    match parse::<NotJoined>(&body) {
        Ok(answer) => Report::Candidate(answer.candidate),
        Err(error) => Report::Unknown(parse::<ApiError>(&body).map_or(error, |error| error.message)),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum FormingStep {
    /// Create the group.
    Create,
    /// Ask all members once more, at once.
    LookAgain,
    /// Join the group through the members at these places of the list.
    Join(Vec<usize>),
    /// Nothing can be done yet, for this reason.
    Wait(String),
}

/// Decides from rounds of reports. It does no IO, so that a test can go through the orders of events.
#[derive(Debug)]
struct Rounds {
    own: Candidate,
    /// The runs of all members, if the last round found only empty directories.
    empty: Option<Vec<u64>>,
}

impl Rounds {
    fn new(own: Candidate) -> Self {
        Self { own, empty: None }
    }

    /// `reports` has one report for each initial member, in their order.
    fn decide(&mut self, reports: &[Report]) -> FormingStep {
        let (before, members) = (self.empty.take(), &self.own.initial_members);
        let places = reports.iter().enumerate();
        let places: Vec<usize> =
            places.filter(|(_, report)| matches!(report, Report::Member)).map(|(place, _)| place).collect();
        if !places.is_empty() {
            return FormingStep::Join(places);
        }
        let (mut runs, mut missing) = (Vec::new(), Vec::new());
        for (url, report) in members.iter().zip(reports) {
            let why = match report {
                Report::Unknown(why) => why.as_str(),
                Report::Candidate(other) if other.joining => "it is joining a cluster",
                Report::Candidate(other) if other.initial_members != *members => {
                    "it was started without --initial-members, or with a different list"
                }
                Report::Candidate(other) if runs.contains(&other.run) => "another address leads to the same process",
                Report::Candidate(other) => {
                    runs.push(other.run);
                    continue;
                }
                Report::Member => continue,
            };
            missing.push(format!("{url} ({why})"));
        }
        if !missing.is_empty() {
            return FormingStep::Wait(format!("waiting for {}", missing.join(", ")));
        }
        if runs.first() != Some(&self.own.run) {
            return FormingStep::Wait(format!(
                "waiting for {} to create the cluster",
                members.first().map_or("", String::as_str)
            ));
        }
        if before.as_ref() == Some(&runs) {
            return FormingStep::Create;
        }
        self.empty = Some(runs);
        FormingStep::LookAgain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        /// Answers of this round.
        reports: [Option<Report>; MACHINES],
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
    }

    impl World {
        fn new(seed: u64) -> Self {
            let machines = std::array::from_fn(|_| Machine::default());
            Self { machines, random: seed * 2 + 1, runs: 0, groups: 0, lost_messages: 0 }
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
                self.machines[at].process =
                    Some(Process { rounds: Rounds::new(own), reports, asks: None, added_by: None });
            }
        }

        fn report_of(&self, at: usize) -> Report {
            let Machine { disk, process } = &self.machines[at];
            match process {
                None => Report::Unknown("connection refused".to_owned()),
                Some(_) if disk.is_some() => Report::Member,
                Some(process) => {
                    Report::Candidate(Candidate { joining: process.asks.is_some(), ..process.rounds.own.clone() })
                }
            }
        }

        /// Executes the next step of a process without a group. With `lost`, its message is lost.
        fn proceed(&mut self, at: usize, lost: bool) {
            let place = self.below(MACHINES as u64) as usize;
            let seen = if lost { Report::Unknown("no response".to_owned()) } else { self.report_of(place) };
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
                    machine.disk = Some(group).filter(|_| !lost);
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

        fn look(&mut self, at: usize, place: usize, seen: Report) {
            let process = self.machines[at].process.as_mut().expect("it runs");
            process.reports[place] = Some(seen);
            if process.reports.iter().any(Option::is_none) {
                return;
            }
            let reports = std::mem::replace(&mut process.reports, std::array::from_fn(|_| None));
            match process.rounds.decide(&reports.map(|report| report.expect("all have answered"))) {
                FormingStep::Create => {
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
        let mut wait = |reports: [Report; 3]| match rounds.decide(&reports) {
            FormingStep::Wait(reason) => reason,
            step => panic!("{step:?}"),
        };
        let empty = |run| Report::Candidate(candidate(run));
        let refused = Report::Unknown("connection refused".to_owned());
        assert_eq!(wait([empty(1), refused, empty(3)]), "waiting for b:1 (connection refused)");
        let other = Report::Candidate(Candidate { initial_members: vec!["a:1".to_owned()], ..candidate(2) });
        let joining = Report::Candidate(Candidate { joining: true, ..candidate(3) });
        let reason = wait([empty(1), other, joining]);
        assert!(reason.contains("b:1 (it was started") && reason.contains("c:1 (it is joining a cluster)"), "{reason}");
        assert!(wait([empty(1), empty(2), empty(2)]).contains("c:1 (another address leads to the same process)"));
        assert_eq!(wait([empty(2), empty(1), empty(3)]), "waiting for a:1 to create the cluster");
    }

    #[test]
    fn a_restart_between_the_rounds_needs_another_one() {
        let candidate = |run| Candidate { run, initial_members: list(), joining: false };
        let mut rounds = Rounds::new(candidate(1));
        let mut decide = |runs: [u64; 3]| rounds.decide(&runs.map(|run| Report::Candidate(candidate(run))));
        assert_eq!(decide([1, 2, 3]), FormingStep::LookAgain);
        assert_eq!(decide([1, 4, 3]), FormingStep::LookAgain);
        assert_eq!(decide([1, 4, 3]), FormingStep::Create);
        let joined = [Report::Candidate(candidate(1)), Report::Member, Report::Unknown(String::new())];
        assert_eq!(rounds.decide(&joined), FormingStep::Join(vec![1]));
    }
}
