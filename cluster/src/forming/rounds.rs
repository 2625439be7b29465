//! Decides whether a process creates a group, joins one, or waits. The header of `forming.rs` has the rules, and
//! explains why they never create a second group.
//!
//! A *round* reads the state of every listed process once. Nothing here does IO, so that a test can go through the
//! orders of events.

use crate::api::Candidate;

/// The state of a listed process.
#[derive(Clone, Debug)]
pub(super) enum ProcessState {
    /// The process is a member of a group.
    Member,
    /// The process belongs to no group yet.
    Candidate(Candidate),
    /// The same, for a process that will join as a witness.
    Witness(Candidate),
    /// The state could not be read, for this reason.
    Unknown(String),
}

/// What this process does after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FormingStep {
    /// Create the group.
    Create,
    /// Begin the next round without a pause.
    LookAgain,
    /// Join the group through the members at these positions of the list.
    Join(Vec<usize>),
    /// Nothing can be done yet, for this reason.
    Wait(String),
}

/// What this process remembers from one round to the next.
#[derive(Debug)]
pub(super) struct Rounds {
    pub(super) own: Candidate,
    /// The runs of all listed processes, if the last round found only empty directories.
    last_empty_runs: Option<Vec<u64>>,
}

impl Rounds {
    pub(super) fn new(own: Candidate) -> Self {
        Self { own, last_empty_runs: None }
    }

    /// Whether this process is about to create the group, although it is not the first in the list. It must then
    /// report that it is joining.
    pub(super) fn passes_over_witness(&self) -> bool {
        self.last_empty_runs.as_ref().is_some_and(|runs| runs.first() != Some(&self.own.run))
    }

    /// Decides after a round. `states` has one state for each initial member, in their order.
    pub(super) fn decide(&mut self, states: &[ProcessState]) -> FormingStep {
        // Only the round directly before this one counts.
        let previous_runs = self.last_empty_runs.take();

        let is_member = |position: &usize| matches!(states[*position], ProcessState::Member);
        let members: Vec<usize> = (0..states.len()).filter(is_member).collect();
        if !members.is_empty() {
            return FormingStep::Join(members);
        }

        let runs = match self.empty_runs(states) {
            Ok(runs) => runs,
            Err(missing) => return FormingStep::Wait(format!("waiting for {}", missing.join(", "))),
        };

        let is_copy = |position: &usize| !matches!(states[*position], ProcessState::Witness(_));
        let copies: Vec<usize> = (0..states.len()).filter(is_copy).collect();
        if copies.len() < states.len() && copies.len() < 2 {
            return FormingStep::Wait("a witness needs two members with data in --initial-members".to_owned());
        }

        let first_copy = copies.first().copied().unwrap_or(0);
        if runs.get(first_copy) != Some(&self.own.run) {
            let founder = self.own.initial_members.get(first_copy).map_or("", String::as_str);
            return FormingStep::Wait(format!("waiting for {founder} to create the cluster"));
        }

        // Two equal rounds prove that at one moment, no listed process belonged to a group.
        let is_proven = previous_runs.as_ref() == Some(&runs);
        self.last_empty_runs = Some(runs);
        if is_proven { FormingStep::Create } else { FormingStep::LookAgain }
    }

    /// Returns the runs of the listed processes, if all have empty directories. Otherwise it returns the addresses of
    /// the others, each with the reason why it does not count.
    fn empty_runs(&self, states: &[ProcessState]) -> Result<Vec<u64>, Vec<String>> {
        let listed = &self.own.initial_members;
        let mut runs = Vec::new();
        let mut missing = Vec::new();

        for (url, state) in listed.iter().zip(states) {
            let candidate = match state {
                ProcessState::Member => unreachable!("invariant: a process that finds a member joins its group"),
                ProcessState::Unknown(why) => Err(why.as_str()),
                ProcessState::Candidate(other) | ProcessState::Witness(other) => Ok(other),
            };
            let why = match candidate {
                Err(why) => why,
                Ok(other) if other.joining && other.run != self.own.run => "it is joining a cluster",
                Ok(other) if other.initial_members != *listed => {
                    "it was started without --initial-members, or with a different list"
                }
                Ok(other) if runs.contains(&other.run) => "another address leads to the same process",
                Ok(other) => {
                    runs.push(other.run);
                    continue;
                }
            };
            missing.push(format!("{url} ({why})"));
        }

        if missing.is_empty() { Ok(runs) } else { Err(missing) }
    }
}
