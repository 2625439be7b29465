//! `quorate skip`: takes all members past a unit that none of them can apply.
//!
//! The members keep the state of this procedure on their disks ([`quorate_raft::Skips`]). The command only derives the
//! next steps from that state, so it can be interrupted and run again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use quorate_admin::skip::{SkipView, TakeStep};
use quorate_cluster::api::ApiError;
use quorate_raft::{MemberId, SkipStep, UnitId};
use serde_json::json;

use super::http::{self, Client, Problem};
use super::progress::Line;
use super::{ShardChoice, Target};

const PATH: &str = "/v1/skip";
/// The pause between two requests for a member's state. The admin interface does not push changes, and an operator is
/// waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A member that hangs may accept a connection and never respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Treat a unit of the log as failed, if it crashes or hangs every member
///
/// Use this command only if the log of a member suggests it. The shard drops the commands that one client sent
/// together, and keeps all other writes. Every member must be running, and restarts itself. The command refuses if a
/// member has applied the entry.
#[derive(Debug, Args)]
pub(super) struct Skip {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) shard: ShardChoice,
    /// Index of the log entry, as the member's log names it
    index: u64,
    /// Members that are permanently lost, and cannot be asked. If one has applied the entry, an acknowledged write is
    /// lost
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    without: Vec<MemberId>,
    /// Release the members after an interrupted run, without skipping anything
    #[arg(long)]
    cancel: bool,
    /// Maximum time to wait for members, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Wait(String),
    Take(SkipStep, UnitId, Vec<MemberId>),
    /// With the skipped unit.
    Done(Option<UnitId>),
    Refuse(String),
}

/// `views` has all members, with the reason if one has not responded.
fn next(index: u64, mut cancel: bool, views: &BTreeMap<MemberId, Result<SkipView, String>>) -> Next {
    let known = || views.values().flatten();
    let of_entry = |unit: &UnitId| unit.index == index;
    let has_applied = |view: &&SkipView| view.status.applied >= Some(index);
    // An entry can have several such units. The one to skip now is the latest.
    let failed =
        known().filter_map(|view| view.status.held).chain(known().filter_map(|view| view.status.failed)).find(of_entry);
    let unit = failed.or_else(|| known().find_map(|view| view.status.skipped.iter().copied().rfind(of_entry)));
    let skips = |view: &SkipView| unit.is_some_and(|unit| view.status.skipped.contains(&unit));
    let is_decided = known().any(skips);
    if cancel && is_decided {
        return Next::Refuse(format!(
            "a member already skips a unit of entry {index}: run the command without --cancel"
        ));
    }
    let holders: Vec<MemberId> =
        known().filter(|view| unit.is_some() && view.status.held == unit).map(|view| view.id).collect();
    let applier = known().find(has_applied).filter(|_| !is_decided);
    cancel |= applier.is_some() && !holders.is_empty();
    if let Some(view) = applier.filter(|_| !cancel) {
        return Next::Refuse(format!("member {} has applied entry {index}, so it may have been acknowledged", view.id));
    }
    for (id, view) in views {
        match view {
            Err(why) => return Next::Wait(format!("member {id}: {why}. If it is down or hangs, restart it")),
            Ok(view) if !cancel && !skips(view) && !view.knows_about(index) => {
                return Next::Wait(format!("member {id} is loading its data"));
            }
            Ok(_) => {}
        }
    }
    let Some(unit) = unit else {
        return if cancel {
            Next::Done(None)
        } else {
            Next::Refuse(format!("no member has crashed or hung in entry {index}"))
        };
    };
    // After the decision, a member may have got the entry without the unit from another one.
    let open = known().filter(|view| !skips(view) && !has_applied(view)).map(|view| view.id);
    let unheld: Vec<MemberId> = open.filter(|id| !holders.contains(id)).collect();
    match (cancel, unheld.is_empty(), holders.is_empty()) {
        (true, _, true) => Next::Done(None),
        (true, _, false) => Next::Take(SkipStep::Cancel, unit, holders),
        (false, false, _) => Next::Take(SkipStep::Hold, unit, unheld),
        (false, true, false) => Next::Take(SkipStep::Skip, unit, holders),
        (false, true, true) => Next::Done(Some(unit)),
    }
}

fn ask(client: &Client) -> Result<SkipView, Problem> {
    http::view(client, client.get(PATH)?)
}

impl Skip {
    pub(super) fn run(&self) -> Result<(), Problem> {
        let (begun, index, mut line) = (Instant::now(), self.index, Line::new());
        let first = Client::new(&self.target.admin, &self.target.access, REQUEST_TIMEOUT)?;
        let start = ask(&first)?;
        let mut clients = BTreeMap::from([(start.id, first)]);
        let unit = loop {
            let views = self.ask_all(&start, &mut clients)?;
            let state = match next(index, self.cancel, &views) {
                Next::Done(unit) => break unit,
                Next::Refuse(why) => {
                    line.end("");
                    return Err(Problem::Refused(ApiError::new(0, "refused", why, "this run has skipped nothing")));
                }
                Next::Wait(why) => format!("waiting for {why}"),
                Next::Take(step, unit, members) => {
                    // The next round shows what has happened.
                    let post = |id| clients[id].post(PATH, &TakeStep { step, unit }).err().map(|error| (id, error));
                    match members.iter().filter_map(post).collect::<Vec<_>>().pop() {
                        Some((id, error)) => format!("member {id}: {error}"),
                        None => format!("members {members:?} restart for the step {step:?}"),
                    }
                }
            };
            if begun.elapsed().as_secs() >= self.timeout {
                line.end("");
                let hint = "members may stay outside of the group until you run the command again, or with --cancel; \
                            name members that are permanently lost with --without";
                return Err(Problem::Refused(ApiError::new(0, "not_yet", format!("timed out: {state}"), hint)));
            }
            line.show(&state);
            std::thread::sleep(POLL_INTERVAL);
        };
        line.end("");
        match unit {
            _ if self.target.json => http::print_json(&json!({ "skipped": unit })),
            Some(UnitId { unit, .. }) => println!("All members skip unit {unit} of entry {index}, and are starting."),
            None => println!("No member holds entry {index}. Nothing was skipped."),
        }
        Ok(())
    }

    /// Asks all members, including those that only the responses name.
    fn ask_all(
        &self,
        start: &SkipView,
        clients: &mut BTreeMap<MemberId, Client>,
    ) -> Result<BTreeMap<MemberId, Result<SkipView, String>>, Problem> {
        let (mut views, mut asked) = (BTreeMap::new(), BTreeSet::new());
        while let Some((&id, client)) = clients.iter().find(|(id, _)| asked.insert(**id)) {
            let view = ask(client);
            if matches!(&view, Err(Problem::Refused(error)) if error.code == "no_replica") {
                continue;
            }
            let view = view.map_err(|problem| problem.to_string()).and_then(|view| {
                let is_expected = view.id == id && view.group == start.group;
                if is_expected { Ok(view) } else { Err(format!("another member responds at {}", client.base())) }
            });
            for member in view.iter().flat_map(|view| &view.members) {
                if !self.without.contains(&member.id) && !clients.contains_key(&member.id) {
                    let url = clients[&start.id].url_of(&member.admin);
                    clients.insert(member.id, Client::new(&url, &self.target.access, REQUEST_TIMEOUT)?);
                }
            }
            views.insert(id, view);
        }
        Ok(views)
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::SkipStatus;

    use super::*;

    const UNIT: UnitId = UnitId { term: 2, index: 7, unit: 1 };

    /// One letter for each member: Failed, Held, Skipped, Applied, Running, Loading, or Down.
    fn after(states: &str, cancel: bool) -> Next {
        let view = |(id, state): (MemberId, char)| {
            let status = SkipStatus {
                applied: Some(if state == 'A' { 7 } else { 6 }),
                failed: (state == 'F').then_some(UNIT),
                held: (state == 'H').then_some(UNIT),
                skipped: (state == 'S').then_some(UNIT).into_iter().collect(),
            };
            let view =
                SkipView { id, group: String::new(), loading: !"AR".contains(state), status, members: Vec::new() };
            (id, if state == 'D' { Err("down".to_owned()) } else { Ok(view) })
        };
        next(7, cancel, &(1..).zip(states.chars()).map(view).collect())
    }

    #[test]
    fn no_member_skips_before_all_hold() {
        assert_eq!(after("FRR", false), Next::Take(SkipStep::Hold, UNIT, vec![1, 2, 3]));
        assert_eq!(after("HHR", false), Next::Take(SkipStep::Hold, UNIT, vec![3]));
        assert_eq!(after("HHH", false), Next::Take(SkipStep::Skip, UNIT, vec![1, 2, 3]));
        assert_eq!(after("SHH", false), Next::Take(SkipStep::Skip, UNIT, vec![2, 3]));
        assert_eq!(after("SSF", false), Next::Take(SkipStep::Hold, UNIT, vec![3]));
        assert_eq!(after("SSA", false), Next::Done(Some(UNIT)));
        for states in ["HHD", "HHL"] {
            assert!(matches!(after(states, false), Next::Wait(_)), "{states}");
        }
    }

    #[test]
    fn a_member_that_has_applied_the_entry_prevents_the_skip() {
        for states in ["FFA", "FDA", "RRR"] {
            assert!(matches!(after(states, false), Next::Refuse(_)), "{states}");
        }
        assert_eq!(after("HHA", false), Next::Take(SkipStep::Cancel, UNIT, vec![1, 2]));
    }

    #[test]
    fn cancelling_ends_with_the_decision() {
        assert_eq!(after("HFR", true), Next::Take(SkipStep::Cancel, UNIT, vec![1]));
        assert_eq!(after("FFL", true), Next::Done(None));
        assert!(matches!(after("SHH", true), Next::Refuse(_)));
        assert!(matches!(after("DHH", true), Next::Wait(_)), "the member that is down may skip it already");
    }
}
