//! Queues with blocked consumers: clients that wait for a key get its elements first come, first served, before the
//! reply to the push. No element is delivered twice, and none is lost, unless the client or its member's process has
//! gone before the reply to the pop has arrived.
//!
//! The Raft paper does not cover this. It follows from what Redis documents about BLPOP, for a group that acts like one
//! server. Clients cannot know when their command has begun to wait, so the oracle looks that up in the log: each
//! element and each blocking command has a unique text.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::record::history::{Outcome, Ret};
use crate::record::trace::Trace;

pub const NAME: &str = "queues are fair and lose nothing";

/// The names of queues whose keys are in several shards begin with this text. `spread_queues.rs` checks their order.
const SPREAD: &str = "queue:spread";

/// The part of its timeout, in percent, that a client certainly waits by any allowed clock.
const CERTAIN: u64 = 90;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Adds the elements in `texts`.
    Push,
    /// Takes one element, or waits for one. `texts` has its unique name.
    Take { timeout_ms: u64 },
    /// Returns all elements that nobody has taken.
    Look,
    /// Like `Look`, after all other operations. With `keeps`, it also returns the elements that clients have taken.
    Rest { keeps: bool },
}

/// An operation on a queue. Its replies are elements.
#[derive(Clone, Debug)]
pub struct Job {
    pub client: usize,
    pub machine: usize,
    /// Which of the machine's processes has got the command.
    pub life: u64,
    pub queue: &'static str,
    pub kind: Kind,
    pub command: String,
    pub texts: Vec<String>,
    /// Nanoseconds of simulated time.
    pub call: u64,
    pub ret: u64,
    pub outcome: Outcome,
}

impl std::fmt::Display for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { command, outcome, machine, call, .. } = self;
        write!(f, "{command} -> {outcome} (machine {machine}, asked at {:.4})", *call as f64 / 1e9)
    }
}

impl Job {
    /// The elements that the client got; `None` if there was no result.
    pub(super) fn got(&self) -> Option<Vec<&str>> {
        let Outcome::Done(rets) = &self.outcome else { return None };
        Some(rets.iter().filter_map(|ret| if let Ret::Text(text) = ret { Some(text.as_str()) } else { None }).collect())
    }
}

/// Where the commands on queues are in the log. A *place* is the number of such commands before one.
#[derive(Debug, Default)]
pub struct Log {
    /// When the command at each place was first applied.
    times: Vec<u64>,
    /// First and last place of each text.
    places: BTreeMap<String, (usize, usize)>,
    /// The member that proposed the blocking command with this text.
    owners: BTreeMap<String, u128>,
    /// When the group removed the blocked clients of a member, or of all.
    closed: Vec<(usize, Option<u128>)>,
    /// Time and place of each entry that may have put elements back.
    returns: Vec<(u64, usize)>,
    /// Machine and life of the processes that are members until the end.
    survivors: BTreeSet<(usize, u64)>,
}

impl Log {
    /// A command was applied for the first time. `owner` is the member of a client that may wait.
    pub fn command(&mut self, time: u64, owner: Option<u128>, args: Vec<String>) {
        let place = self.times.len();
        self.times.push(time);
        for arg in args {
            if let Some(owner) = owner {
                self.owners.insert(arg.clone(), owner);
            }
            self.places.entry(arg).or_insert((place, place)).1 = place;
        }
    }

    pub fn closed(&mut self, owner: u128) {
        self.closed.push((self.times.len(), Some(owner)));
    }

    /// A move of buckets may have removed blocked clients. Their members propose them again.
    pub fn moved(&mut self) {
        self.closed.push((self.times.len(), None));
    }

    /// The group may have put back elements that it held for a member.
    pub fn returned(&mut self, time: u64) {
        self.returns.push((time, self.times.len()));
    }

    pub fn survives(&mut self, machine: usize, life: u64) {
        self.survivors.insert((machine, life));
    }

    /// The last place at which an element may have entered its queue before this time.
    fn entered(&self, element: &str, before: u64) -> usize {
        let returned = self.returns.iter().rfind(|(time, _)| *time < before).map_or(0, |(_, place)| *place);
        self.last(element).max(returned)
    }

    /// Whether a client may have taken an element without getting it. One whose command is not in the log has not. A
    /// member that has answered `-UNKNOWN` and lives on puts the element back.
    fn may_have_lost(&self, job: &Job) -> bool {
        let (Kind::Take { .. }, Outcome::Unknown(why)) = (job.kind, &job.outcome) else { return false };
        let is_put_back = why.starts_with("UNKNOWN") && self.survivors.contains(&(job.machine, job.life));
        !is_put_back && job.texts.iter().any(|name| self.places.contains_key(name))
    }

    /// Whether the group may have held an element for a member whose calls it has then removed.
    pub(super) fn may_have_put_back(&self, element: &str) -> bool {
        self.closed.iter().any(|(at, owner)| owner.is_some() && *at > self.first(element))
    }

    fn first(&self, text: &str) -> usize {
        self.places.get(text).map_or(usize::MAX, |(first, _)| *first)
    }

    fn last(&self, text: &str) -> usize {
        self.places.get(text).map_or(0, |(_, last)| *last)
    }

    /// The time of a place; the end of time for those after the last one.
    fn time(&self, place: usize) -> u64 {
        self.times.get(place).copied().unwrap_or(u64::MAX)
    }

    /// The places during which a client certainly waited.
    fn waiting(&self, take: &Job) -> Option<Range<usize>> {
        let Kind::Take { timeout_ms } = take.kind else { return None };
        let name = take.texts.first()?;
        let (first, from) = *self.places.get(name)?;
        let until = match take.got()?.first() {
            Some(element) => self.first(element),
            None => {
                let certain = take.call + timeout_ms * 1_000_000 / 100 * CERTAIN;
                self.times.partition_point(|time| *time < certain)
            }
        };
        let owner = self.owners.get(name);
        // Its member proposes it again, after the others. Clients cannot observe when that succeeds.
        let closed = self.closed.iter().find(|(at, of)| *at > first && (of.is_none() || of.as_ref() == owner));
        // The group may have served it at any earlier place, and put the element back when it removed the call.
        if closed.is_some_and(|(at, _)| self.time(at - 1) < take.ret) && take.got()?.is_empty() {
            return None;
        }
        let until = closed.map_or(until, |(at, _)| until.min(*at));
        (from < until).then_some(from..until)
    }
}

/// Checks all queues, and returns how many clients got an element that they had waited for. `calm_since`: from this
/// time on there are no faults, and no client waits.
pub fn check(jobs: &[Job], log: &Log, calm_since: u64, trace: &Trace) -> usize {
    check_each(jobs, trace, |jobs| judge(jobs, log, calm_since));
    let waited = |job: &&Job| log.waiting(job).is_some() && job.got().is_some_and(|elements| !elements.is_empty());
    jobs.iter().filter(waited).count()
}

/// Reports the violation that `judge` finds in the operations on each queue.
pub(super) fn check_each<'a>(jobs: &'a [Job], trace: &Trace, judge: impl Fn(&[&'a Job]) -> Verdict<'a>) {
    let mut queues: BTreeMap<&str, Vec<&Job>> = BTreeMap::new();
    jobs.iter().for_each(|job| queues.entry(job.queue).or_default().push(job));
    for jobs in queues.values() {
        if let Err((text, proof)) = judge(jobs) {
            let lines: String = proof.iter().map(|job| format!("\n    client {:<2} {job}", job.client)).collect();
            trace.violation_by(NAME, text + &lines, proof.iter().map(|job| (job.client, job.call)).collect());
        }
    }
}

/// A violation, with the operations that prove it.
pub type Verdict<'a> = Result<(), (String, Vec<&'a Job>)>;

/// Checks the operations on one queue.
pub fn judge<'a>(jobs: &[&'a Job], log: &Log, calm_since: u64) -> Verdict<'a> {
    let pushed = pushed(jobs)?;
    let taken = taken(jobs, &pushed)?;
    nothing_is_lost(jobs, log, &pushed, &taken, calm_since)?;
    if is_spread(jobs) { Ok(()) } else { the_first_comes_first(jobs, log) }
}

pub(super) fn is_spread(jobs: &[&Job]) -> bool {
    jobs.first().is_some_and(|job| job.queue.starts_with(SPREAD))
}

/// The push of each element. Everything that clients got was pushed, and no failed push has had an effect.
fn pushed<'a>(jobs: &[&'a Job]) -> Result<BTreeMap<&'a str, &'a Job>, (String, Vec<&'a Job>)> {
    let pushes = jobs.iter().filter(|job| job.kind == Kind::Push);
    let pushed: BTreeMap<&str, &Job> =
        pushes.flat_map(|job| job.texts.iter().map(|text| (text.as_str(), *job))).collect();
    for job in jobs.iter().filter(|job| job.kind != Kind::Push) {
        for element in job.got().unwrap_or_default() {
            match pushed.get(element) {
                None => return Err((format!("nobody has pushed {element} to this queue"), vec![job])),
                Some(push) if matches!(push.outcome, Outcome::Failed(_)) => {
                    return Err(("a push that failed had an effect".into(), vec![push, job]));
                }
                Some(_) => {}
            }
        }
    }
    Ok(pushed)
}

/// The client that got each element. No other client got it too.
fn taken<'a>(
    jobs: &[&'a Job],
    pushed: &BTreeMap<&'a str, &'a Job>,
) -> Result<BTreeMap<&'a str, &'a Job>, (String, Vec<&'a Job>)> {
    let mut taken: BTreeMap<&str, &Job> = BTreeMap::new();
    for job in jobs {
        let Kind::Take { timeout_ms } = job.kind else { continue };
        let Some(elements) = job.got() else { continue };
        if elements.is_empty() && job.ret < job.call + timeout_ms * 1_000_000 / 100 * CERTAIN {
            return Err((format!("a timeout of {timeout_ms} ms ended too early"), vec![job]));
        }
        for element in elements {
            if let Some(other) = taken.insert(element, job) {
                return Err((format!("two clients got {element}"), vec![pushed[element], other, job]));
            }
        }
    }
    Ok(taken)
}

fn nothing_is_lost<'a>(
    jobs: &[&'a Job],
    log: &Log,
    pushed: &BTreeMap<&'a str, &'a Job>,
    taken: &BTreeMap<&'a str, &'a Job>,
    calm_since: u64,
) -> Verdict<'a> {
    let rest = jobs.iter().find_map(|job| match job.kind {
        Kind::Rest { keeps } => Some((*job, keeps, job.got()?)),
        _ => None,
    });
    let Some((rest, keeps, left)) = rest else { return Ok(()) };
    let mut seen = BTreeSet::new();
    for element in &left {
        if !seen.insert(*element) {
            return Err((format!("{element} is there twice"), vec![pushed[element], rest]));
        }
        if let Some(take) = taken.get(element).filter(|_| !keeps) {
            return Err((format!("{element} is still there although a client got it"), vec![take, rest]));
        }
    }
    let done = pushed.iter().filter(|(_, push)| matches!(push.outcome, Outcome::Done(_)));
    let gone = |element: &&str| !seen.contains(element) && (keeps || !taken.contains_key(element));
    let lost: Vec<(&str, &Job)> = done.map(|(element, push)| (*element, *push)).filter(|(e, _)| gone(e)).collect();
    if let Some((element, push)) = lost.iter().find(|(_, push)| keeps || push.call >= calm_since) {
        return Err((format!("{element} is lost"), vec![push, rest]));
    }
    let unknown = jobs.iter().filter(|job| log.may_have_lost(job)).count();
    if lost.len() > unknown {
        let text =
            format!("{} elements are lost, and only {unknown} clients got no reply to their command", lost.len());
        return Err((text, lost.iter().map(|(_, push)| *push).take(12).collect()));
    }
    Ok(())
}

/// While a client waits, nobody who came later gets an element, and nobody sees one.
fn the_first_comes_first<'a>(jobs: &[&'a Job], log: &Log) -> Verdict<'a> {
    for (first, waits) in jobs.iter().filter_map(|job| Some((*job, log.waiting(job)?))) {
        for other in jobs {
            let elements = other.got().unwrap_or_default();
            let Some(element) = elements.first() else { continue };
            let overtakes = match other.kind {
                Kind::Take { .. } => {
                    let name = &other.texts[0];
                    log.first(name) > waits.start && log.entered(element, other.ret).max(log.last(name)) < waits.end
                }
                Kind::Look => log.time(waits.start) < other.call && other.ret < log.time(waits.end),
                _ => false,
            };
            if overtakes {
                return Err((format!("{element} went past a client that was waiting"), vec![first, other]));
            }
        }
    }
    Ok(())
}
