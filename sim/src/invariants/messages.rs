//! Publish and subscribe: a subscriber gets the messages of a publisher in their order, at most once, and only if they
//! were published: those of a transaction or a script if it was committed. Nothing is missing unless there were faults
//! or a connection has ended. Keyspace events are messages, too: those of a key arrive in the order of its writes.
//!
//! Redis promises this for one server. During faults, a message may be lost on its way to another member. PUBLISH
//! returns how many subscribers a message has reached, so these must get it at any time.

use std::collections::{BTreeMap, BTreeSet};

use crate::record::trace::Trace;

pub const NAME: &str = "messages arrive in order, once, and only if they were published";

/// How long a member may take to apply a committed entry when there are neither faults nor load, in nanoseconds.
pub const LAG: u64 = 1_000_000_000;

/// A stream of messages whose order is defined, and a number that grows along it.
pub type Message = (String, u64);

/// A message as its publisher knows it. Times are in nanoseconds.
#[derive(Clone, Debug)]
pub struct Sent {
    pub message: Message,
    pub call: u64,
    pub ret: u64,
    /// `None`: the outcome is unknown.
    pub published: Option<bool>,
    /// How many subscribers it has reached, if PUBLISH has returned that.
    pub receivers: usize,
}

/// What a subscriber got on one connection.
#[derive(Clone, Debug, Default)]
pub struct Heard {
    pub machine: usize,
    /// When it asked for its subscriptions, and when they were confirmed.
    pub asked: u64,
    pub since: Option<u64>,
    /// It has got everything that its member delivered before this time.
    pub until: u64,
    pub messages: Vec<Message>,
}

/// Everything that publishers and subscribers have seen.
#[derive(Debug, Default)]
pub struct Log {
    pub sent: Vec<Sent>,
    pub heard: Vec<Heard>,
    /// The end of the load. Before it, a member may lag by any time, so only a gap shows that a message is lost.
    pub idle_since: u64,
}

pub fn check(log: &Log, calm_since: u64, trace: &Trace) {
    if let Err(text) = judge(log, calm_since) {
        trace.violation(NAME, text);
    }
}

/// `calm_since`: there are no faults from this time on.
pub fn judge(log: &Log, calm_since: u64) -> Result<(), String> {
    let published: BTreeMap<&Message, Option<bool>> =
        log.sent.iter().map(|sent| (&sent.message, sent.published)).collect();
    for Heard { machine, messages, .. } in &log.heard {
        let mut last = BTreeMap::new();
        for message in messages {
            let (stream, number) = message;
            match published.get(message) {
                None => return Err(format!("machine {machine} delivered {message:?}, which nobody has published")),
                Some(Some(false)) => {
                    return Err(format!("machine {machine} delivered {message:?}, which was not published in the end"));
                }
                Some(_) => {}
            }
            if let Some(before) = last.insert(stream, number).filter(|before| *before >= number) {
                return Err(format!("machine {machine} delivered {message:?} after number {before}"));
            }
        }
    }
    let got: Vec<BTreeSet<&Message>> = log.heard.iter().map(|heard| heard.messages.iter().collect()).collect();
    for sent in log.sent.iter().filter(|sent| sent.published == Some(true)) {
        let mut receivers = 0;
        for (heard, got) in log.heard.iter().zip(&got) {
            let has = got.contains(&sent.message);
            let has_later =
                got.range::<&Message, _>(&sent.message..).next().is_some_and(|next| next.0 == sent.message.0);
            let is_due = has_later || sent.call >= log.idle_since && sent.ret + LAG < heard.until;
            if heard.since.is_some_and(|since| since < sent.call) && is_due && !has && sent.call >= calm_since {
                return Err(format!("machine {} lost {sent:?}; its subscriber {}", heard.machine, heard.times()));
            }
            // Its connection may have ended before the message came.
            let lost = heard.asked <= sent.ret && heard.until <= sent.ret;
            receivers += usize::from(has || lost);
        }
        if sent.receivers > receivers {
            return Err(format!("at most {receivers} subscribers got {sent:?}"));
        }
    }
    Ok(())
}

impl Heard {
    fn times(&self) -> String {
        format!("listened from {:?} to {}", self.since, self.until)
    }
}
