//! Histories of queues with blocked clients.

use crate::invariants::queues::{Job, Kind, Log, judge};
use crate::invariants::spread_queues;
use crate::record::history::{Outcome, Ret};

const SECOND: u64 = 1_000_000_000;

/// A history and its log. Times are in seconds.
#[derive(Default)]
struct Queue {
    jobs: Vec<Job>,
    log: Log,
}

fn done(elements: &[&str]) -> Outcome {
    Outcome::Done(elements.iter().map(|element| Ret::Text((*element).to_owned())).collect())
}

fn unknown() -> Outcome {
    Outcome::Unknown("lost".into())
}

impl Queue {
    fn job(mut self, kind: Kind, texts: &[&str], call: u64, ret: u64, outcome: Outcome) -> Self {
        let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
        let (command, call, ret) = (texts.join(" "), call * SECOND, ret * SECOND);
        self.jobs.push(Job { client: 1, machine: 1, life: 1, queue: "q", kind, command, texts, call, ret, outcome });
        self
    }

    fn push(self, element: &str, call: u64, outcome: Outcome) -> Self {
        self.job(Kind::Push, &[element], call, call + 1, outcome)
    }

    /// A client that waits for up to ten seconds.
    fn take(self, name: &str, call: u64, ret: u64, outcome: Outcome) -> Self {
        self.job(Kind::Take { timeout_ms: 10_000 }, &[name], call, ret, outcome)
    }

    fn look(self, call: u64, elements: &[&str]) -> Self {
        self.job(Kind::Look, &[], call, call + 1, done(elements))
    }

    fn rest(self, keeps: bool, elements: &[&str]) -> Self {
        self.job(Kind::Rest { keeps }, &[], 100, 101, done(elements))
    }

    /// The log has a command with this text.
    fn applied(mut self, time: u64, text: &str) -> Self {
        self.log.command(time * SECOND, Some(7), vec![text.to_owned()]);
        self
    }

    fn closed(mut self) -> Self {
        self.log.closed(7);
        self
    }

    /// Sets the command of the last operation.
    fn sent(mut self, command: &str) -> Self {
        self.jobs.last_mut().unwrap().command = command.to_owned();
        self
    }

    fn judged_as_spread(&self, is_calm: bool) -> String {
        let jobs: Vec<&Job> = self.jobs.iter().collect();
        spread_queues::judge(&jobs, &self.log, is_calm.then(Default::default))
            .map_or_else(|(text, _)| text, |()| "fair".into())
    }

    fn judged(&self) -> String {
        let jobs: Vec<&Job> = self.jobs.iter().collect();
        judge(&jobs, &self.log, 50 * SECOND).map_or_else(|(text, _)| text, |()| "fair".into())
    }
}

#[test]
fn elements_are_neither_doubled_nor_invented() {
    let queue = || Queue::default().push("a", 1, done(&[])).take("t1", 1, 3, done(&["a"]));
    assert_eq!(queue().rest(false, &[]).judged(), "fair");
    assert_eq!(queue().take("t2", 1, 4, done(&["a"])).judged(), "two clients got a");
    assert_eq!(queue().rest(false, &["a"]).judged(), "a is still there although a client got it");
    assert_eq!(queue().rest(true, &["a"]).judged(), "fair");
    assert_eq!(queue().rest(true, &["a", "a"]).judged(), "a is there twice");
    assert_eq!(queue().look(5, &["b"]).judged(), "nobody has pushed b to this queue");
    let failed = queue().push("b", 4, Outcome::Failed("no".into())).look(5, &["b"]);
    assert_eq!(failed.judged(), "a push that failed had an effect");
}

#[test]
fn only_a_client_without_a_reply_may_cost_an_element() {
    let queue = || Queue::default().push("a", 1, done(&[])).rest(false, &[]);
    assert_eq!(queue().judged(), "1 elements are lost, and only 0 clients got no reply to their command");
    assert_eq!(queue().take("t1", 1, 2, unknown()).applied(1, "t1").judged(), "fair");
    let never_ran = queue().take("t1", 1, 2, unknown());
    assert_eq!(never_ran.judged(), "1 elements are lost, and only 0 clients got no reply to their command");
    let timed_out = queue().take("t1", 1, 11, done(&[])).applied(1, "t1");
    assert_eq!(timed_out.judged(), "1 elements are lost, and only 0 clients got no reply to their command");
    assert_eq!(queue().push("b", 1, unknown()).take("t1", 1, 2, unknown()).applied(1, "t1").judged(), "fair");
    let late = Queue::default().push("a", 60, done(&[])).take("t1", 1, 2, unknown()).applied(1, "t1");
    assert_eq!(late.rest(false, &[]).judged(), "a is lost");
    let moved = Queue::default().push("a", 1, done(&[])).take("t1", 1, 2, unknown()).applied(1, "t1");
    assert_eq!(moved.rest(true, &[]).judged(), "a is lost");
}

#[test]
fn a_member_that_lives_on_may_cost_no_element() {
    let judged = |life| {
        let queue = Queue::default().push("a", 1, done(&[])).rest(false, &[]).applied(1, "t1");
        let mut queue = queue.take("t1", 1, 2, Outcome::Unknown("UNKNOWN".into()));
        queue.log.survives(1, life);
        queue.judged()
    };
    assert_eq!(judged(1), "1 elements are lost, and only 0 clients got no reply to their command");
    assert_eq!(judged(2), "fair", "it has restarted");
}

#[test]
fn nobody_overtakes_a_client_that_waits() {
    let past = "a went past a client that was waiting";
    // Both wait, and a is pushed before b.
    let pushed = |first: &str, second: &str| {
        let queue = Queue::default().push("a", 3, done(&[])).push("b", 5, done(&[]));
        let queue = queue.take("t1", 1, 9, done(&[first])).take("t2", 2, 9, done(&[second]));
        queue.applied(1, "t1").applied(2, "t2").applied(3, "a").applied(5, "b")
    };
    assert_eq!(pushed("a", "b").judged(), "fair");
    assert_eq!(pushed("b", "a").judged(), past);
    let mut held = pushed("b", "a");
    held.log.returned(6 * SECOND);
    assert_eq!(held.judged(), "fair", "a was held for another member");
    // The first one has never got anything.
    let hungry = || {
        let queue = Queue::default().push("a", 3, done(&[])).take("t2", 2, 9, done(&["a"]));
        queue.take("t1", 1, 11, done(&[])).applied(1, "t1")
    };
    assert_eq!(hungry().applied(2, "t2").applied(3, "a").judged(), past);
    assert_eq!(hungry().applied(2, "t2").applied(10, "a").judged(), "fair", "its time was up");
    assert_eq!(hungry().closed().applied(2, "t2").applied(3, "a").judged(), "fair", "its member was away");
    assert_eq!(hungry().applied(2, "t2").applied(3, "a").closed().judged(), "fair", "an element was held for it");
    // Somebody sees an element between the push and its delivery.
    let seen = Queue::default().push("a", 3, done(&[])).push("b", 8, done(&[])).take("t1", 1, 9, done(&["b"]));
    let seen = seen.applied(1, "t1").applied(3, "a").applied(8, "b");
    assert_eq!(seen.look(5, &["a"]).judged(), past);
}

#[test]
fn a_timeout_does_not_end_early() {
    let take = |ret| Queue::default().take("t1", 1, ret, done(&[])).judged();
    assert_eq!(take(11), "fair");
    assert_eq!(take(9), "a timeout of 10000 ms ended too early");
}

#[test]
fn a_pop_on_several_shards_passes_over_no_element() {
    let queue =
        || Queue::default().push("a", 1, done(&[])).sent("RPUSH high").push("b", 1, done(&[])).sent("RPUSH low");
    let popped = |queue: Queue, got: &[&str]| queue.take("t1", 5, 6, done(got)).sent("BLPOP high low");
    assert_eq!(popped(queue(), &["a"]).judged_as_spread(true), "fair");
    assert_eq!(popped(queue(), &["b"]).judged_as_spread(true), "a command has passed over a");
    assert_eq!(popped(queue(), &[]).judged_as_spread(true), "a command has passed over a");
    for outcome in [done(&["a"]), unknown()] {
        assert_eq!(popped(queue().take("t2", 4, 5, outcome), &["b"]).judged_as_spread(true), "fair");
    }
}

#[test]
fn without_faults_no_client_waits_beside_an_element() {
    let served_at = |ret| Queue::default().take("t1", 1, ret, done(&["a"])).push("a", 3, done(&[]));
    assert_eq!(served_at(5).judged_as_spread(true), "fair");
    assert_eq!(served_at(7).judged_as_spread(true), "a client has waited although a was there");
    assert_eq!(served_at(7).judged_as_spread(false), "fair");
}
