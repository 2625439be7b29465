//! Forms a group: processes that are started with the same `--initial-members`, in any order, agree on one member that
//! creates the group, and the others join it.
//!
//! Each process without data asks all listed members for their state, itself included. Then it decides (`rounds.rs`):
//!
//! * One of them belongs to a group: join that group. If the group has a member at this process's address, that member
//!   has lost its disk, so the group removes it first, and this process gets a new id. The member's admin address must
//!   lead to this process. Otherwise the peer address is wrong, perhaps copied, and belongs to a healthy member.
//! * All report empty directories, twice in a row and without a restart in between: the first in the sorted list that
//!   is no witness creates the group, and the others wait for it.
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
//! * A witness at the head of the list restarts as an ordinary member, and would create the group too. So a process
//!   that passes over a witness reports that it is joining, from before its second round on.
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

mod rounds;

use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::{Member, MemberId};
use tokio::time::{sleep, timeout};

use self::rounds::{FormingStep, ProcessState, Rounds};
use crate::admin_client::{Access, AdminPort, RequestFailure};
use crate::api::extension::{ExtendedNotJoined, NewMember};
use crate::api::{AddMember, ApiError, StatusView};
use crate::join::{Identity, JoinError, ask_to_add};
use crate::leave::{FormerSelf, try_to_remove};
use crate::waiting::Waiting;

/// Timeout for the state of one member.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two rounds. It is constant, because the other processes may start at any time, and cannot notify this
/// one.
const ROUND_PAUSE: Duration = Duration::from_millis(300);

/// The result for this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Formed {
    /// This process creates the group.
    Founder,
    /// A group has added it.
    Member(Identity),
}

/// Returns the addresses in the form in which members compare them: sorted, and without the default scheme. With
/// `https`, that scheme is `https://` ([`Access::https`]).
pub fn sorted(initial_members: &[String], https: bool) -> Vec<String> {
    let default_scheme = if https { "https://" } else { "http://" };
    let normalize = |url: &String| url.trim_start_matches(default_scheme).trim_end_matches('/').to_owned();

    let mut addresses: Vec<String> = initial_members.iter().map(normalize).collect();
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Whether a majority of the `listed` initial members votes, apart from those that have joined as learners.
pub fn majority_votes(members: &[(MemberId, Member, bool)], listed: usize) -> bool {
    let voters = members.iter().filter(|(_, _, votes)| *votes).count();
    let learners = members.iter().filter(|(_, member, _)| !member.wants_vote).count();
    voters > listed.saturating_sub(learners) / 2
}

/// Waits until this process must create the group of the initial members in `waiting`, or has joined it.
pub async fn form(waiting: &Waiting, access: &Access, wish: &AddMember) -> Result<Formed, JoinError> {
    // With `expected-group`, this process never counts as an empty directory.
    let only_joins = access.group.is_some();
    waiting.set_joining(only_joins);

    let wish = &NewMember { base: wish.clone(), is_witness: waiting.is_witness() };
    let own = waiting.candidate();
    let ports = AdminPort::parse_all(&own.initial_members, access)?;
    let mut rounds = Rounds::new(own);
    loop {
        let states = join_all(ports.iter().map(|port| read_state(port, access))).await;

        let step = rounds.decide(&states);
        waiting.set_joining(only_joins || rounds.passes_over_witness());
        match step {
            FormingStep::Join(positions) => {
                waiting.set_joining(true);
                for position in positions {
                    if let Some(identity) = join_through(&ports[position], access, wish, waiting).await? {
                        return Ok(Formed::Member(identity));
                    }
                }
                waiting.set_joining(only_joins);
            }
            _ if let Some(group) = &access.group => {
                waiting.explain(&format!(
                    "no listed member belongs to cluster {group}, which 'expected-group' names: start one of its \
                     members, or add the admin address of a running one to --initial-members"
                ));
            }
            FormingStep::Create => return Ok(Formed::Founder),
            FormingStep::LookAgain => continue,
            FormingStep::Wait(reason) => waiting.explain(&reason),
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// Asks a member to add this one. Returns `None` if a later round has to try again.
async fn join_through(
    port: &AdminPort,
    access: &Access,
    wish: &NewMember,
    waiting: &Waiting,
) -> Result<Option<Identity>, JoinError> {
    match ask_to_add(port, access, wish).await {
        Ok(identity) => return Ok(Some(identity)),
        // The member at this address is probably this process, before it lost its disk.
        Err(RequestFailure::Rejected(error)) if error.code == ApiError::ADDRESS_IN_USE => {
            let former = FormerSelf { identity: None, peer: wish.base.peer.clone(), run: waiting.candidate().run };
            if let Err(problem) = try_to_remove(port, access, &former).await {
                waiting.explain(&problem);
            }
        }
        Err(RequestFailure::Rejected(error)) => return Err(JoinError::Refused { url: port.url.clone(), error }),
        Err(RequestFailure::Temporary(problem)) => {
            waiting.explain(&format!("{} cannot add it yet: {problem}", port.url));
        }
    }
    Ok(None)
}

/// Asks a listed process whether it belongs to a group.
async fn read_state(port: &AdminPort, access: &Access) -> ProcessState {
    let response = match timeout(STATE_TIMEOUT, port.send("GET", "/v1/status", access, b"")).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return ProcessState::Unknown(error.to_string()),
        Err(_) => return ProcessState::Unknown("no response".to_owned()),
    };

    // Only a member has a status. A process without a group answers `NotJoined` (`waiting.rs`).
    if response.json::<StatusView>().is_ok() {
        return ProcessState::Member;
    }
    match response.json::<ExtendedNotJoined>() {
        Ok(answer) if answer.witness => ProcessState::Witness(answer.base.candidate),
        Ok(answer) => ProcessState::Candidate(answer.base.candidate),
        Err(malformed) => ProcessState::Unknown(response.json::<ApiError>().map_or(malformed, |error| error.message)),
    }
}

#[cfg(test)]
mod tests;
