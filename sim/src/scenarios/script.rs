//! The vocabulary of scenarios: cut links, kill machines, wait for a leader, write, read.
//!
//! Every wait has a timeout and reports what did not happen. Results come from replies that a client could get, never
//! from the inside of a member.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use madsim::net::NetSim;
use quorate::cluster::api::{Request, TransferTo};
use quorate::resp::Reply;
use serde_json::Value;
use tokio::time::sleep;

use crate::faults::nemesis;
use crate::faults::network::mark_cut;
use crate::record::history::{Act, Cmd, Outcome, Ret};
use crate::record::trace::{Impairment, Kind, Lane, Mark};
use crate::workloads::caller;
use crate::workloads::client::{Client, Connection};
use crate::workloads::operations::Draft;
use crate::workloads::queues::Worker;
use crate::world::admin;
use crate::world::machine::{ADMIN_PORT, Machine, Power};
use crate::world::process;
use crate::world::run::Run;

/// The result of a script; `Err` says which expectation failed.
pub type ScenarioResult = Result<(), String>;

/// Timeout of every wait.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The first of three append-only objects for scenarios.
pub const NOTES: usize = crate::workloads::operations::SCRIPTED;
/// A key that expires.
pub const EXPIRING: usize = NOTES + 3;

/// Returns `Err` with this text unless the condition holds.
pub fn expect(holds: bool, words: impl Into<String>) -> ScenarioResult {
    if holds { Ok(()) } else { Err(words.into()) }
}

/// The run as scenarios see it.
#[derive(Clone)]
pub struct Stage {
    pub run: Arc<Run>,
    callers: Arc<AtomicUsize>,
}

impl Stage {
    pub fn new(run: Arc<Run>) -> Self {
        Self { run, callers: Arc::new(AtomicUsize::new(50)) }
    }

    /// Records a figure in the trace.
    pub fn note(&self, text: impl Into<String>) {
        self.run.trace.record(Lane::Run, Kind::Note, text);
    }

    pub fn machine(&self, number: usize) -> Result<Arc<Machine>, String> {
        self.run.machine(number).ok_or_else(|| format!("there is no machine {number}"))
    }

    pub fn numbers(&self) -> Vec<usize> {
        self.run.machines().iter().map(|machine| machine.number).collect()
    }

    /// All machines except this one.
    pub fn others(&self, than: usize) -> Vec<usize> {
        self.numbers().into_iter().filter(|number| *number != than).collect()
    }

    pub async fn wait(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    /// The time at which a wait that begins now fails.
    pub fn deadline(&self) -> Duration {
        self.run.trace.now() + TIMEOUT
    }

    /// Injects the faults of the plan, and then ends them.
    pub async fn random_faults(&self) {
        nemesis::inject(&self.run).await;
        nemesis::heal(&self.run).await;
    }

    /// The latest machine, once that leader's group has added it. The machine itself may not know yet.
    pub async fn taken_in_by(&self, leader: usize) -> Result<(Arc<Machine>, quorate_raft::Group), String> {
        let group = self.machine(leader)?.group().ok_or("the leader does not serve")?;
        let members = group.members().len();
        let new = self.run.add_machine();
        process::boot(&new);
        self.until("it is taken in", || group.members().len() > members).await?;
        Ok((new, group))
    }

    /// Waits until the condition holds.
    pub async fn until(&self, words: &str, mut holds: impl FnMut() -> bool) -> ScenarioResult {
        let deadline = self.deadline();
        while !holds() {
            if self.run.trace.now() > deadline {
                return Err(format!("timed out after {} s: {words}", TIMEOUT.as_secs()));
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Waits for a leader that can serve.
    pub async fn leader(&self) -> Result<usize, String> {
        self.leader_besides(0).await
    }

    /// Waits for another leader. If several members claim to lead, returns the latest one.
    pub async fn leader_besides(&self, not: usize) -> Result<usize, String> {
        let deadline = self.deadline();
        loop {
            let mut latest = None;
            for machine in self.run.machines().iter().filter(|machine| machine.number != not) {
                let runs = *machine.power.lock() == Power::On;
                let Some(group) = machine.group().filter(|group| runs && group.is_leader()) else { continue };
                latest = latest.max(Some((group.status().await.term, machine.number)));
            }
            match latest {
                Some((_, number)) => return Ok(number),
                None if self.run.trace.now() > deadline => return Err("no leader was elected".into()),
                None => sleep(Duration::from_millis(5)).await,
            }
        }
    }

    /// Requests a transfer of leadership to this machine, and waits for it.
    pub async fn hand_over(&self, to: usize) -> ScenarioResult {
        let deadline = self.deadline();
        let leads = || self.machine(to).is_ok_and(|m| m.leads());
        while !leads() {
            if self.run.trace.now() > deadline {
                return Err(format!("machine {to} did not become leader"));
            }
            let leader = self.leader().await?;
            let id = self.id(to)?;
            let _ = self.admin(leader, Request::Transfer(TransferTo { to: Some(id) })).await;
            sleep(Duration::from_millis(30)).await;
        }
        Ok(())
    }

    /// The member id of that machine.
    pub fn id(&self, number: usize) -> Result<u64, String> {
        self.machine(number)?.member_id().ok_or_else(|| format!("machine {number} does not serve"))
    }

    /// Sends a request to the admin service of that machine.
    pub async fn admin(&self, number: usize, request: Request) -> Result<Value, String> {
        let address = self.machine(number)?.address(ADMIN_PORT);
        let seconds = if request == Request::Snapshot { 10 } else { 3 };
        let answer = admin::ask(&address, &request, Duration::from_secs(seconds)).await;
        let text = answer.as_ref().map_or_else(Clone::clone, |_| "done".to_owned());
        self.run.trace.record(Lane::Run, Kind::Raft, format!("{request:?}: machine {number} replied: {text}"));
        answer
    }

    /// Cuts all links between the two sets, in both directions.
    pub fn cut(&self, these: &[usize], those: &[usize]) -> ScenarioResult {
        self.cut_links(&these.iter().flat_map(|a| those.iter().map(|b| (*a, *b))).collect::<Vec<_>>())
    }

    /// Cuts these links in both directions.
    pub fn cut_links(&self, links: &[(usize, usize)]) -> ScenarioResult {
        self.cut_one_way(&links.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect::<Vec<_>>())
    }

    /// Cuts these links in one direction: the second machine of each pair no longer receives from the first.
    pub fn cut_one_way(&self, links: &[(usize, usize)]) -> ScenarioResult {
        self.run.record_fault(format!("the script cuts these links: {links:?}"));
        mark_cut(&self.run, links, Duration::MAX, "by the script");
        self.set_links(links, true)
    }

    fn set_links(&self, links: &[(usize, usize)], cut: bool) -> ScenarioResult {
        let net = NetSim::current();
        for (from, to) in links {
            let (from, to) = (self.machine(*from)?.node_id(), self.machine(*to)?.node_id());
            if cut { net.clog_link(from, to) } else { net.unclog_link(from, to) }
        }
        Ok(())
    }

    /// Restores all links.
    pub fn mend(&self) -> ScenarioResult {
        let all = self.numbers();
        let links: Vec<_> = all.iter().flat_map(|a| self.others(*a).into_iter().map(move |b| (*a, b))).collect();
        self.run.record_fault("the script restores all links");
        for lane in all.iter().map(|number| Lane::Member(*number)).chain([Lane::Run]) {
            self.run.trace.mark(lane, Mark::Over(Impairment::Network));
        }
        self.set_links(&links, false)
    }

    pub fn kill(&self, number: usize) -> ScenarioResult {
        self.machine(number)?.kill(false);
        Ok(())
    }

    pub fn cut_power(&self, number: usize) -> ScenarioResult {
        self.machine(number)?.power_off();
        Ok(())
    }

    pub fn start(&self, number: usize) -> ScenarioResult {
        self.machine(number)?.start();
        Ok(())
    }

    /// Waits until the machine serves clients and votes.
    pub async fn serves(&self, number: usize) -> ScenarioResult {
        let machine = self.machine(number)?;
        let served = self.until("it serves", || machine.is_on() && machine.votes()).await;
        served.map_err(|why| format!("machine {number}: {why}; it said last: {:?}", machine.failure()))
    }

    /// Makes the machine the leader once it serves, and checks that it has all these acknowledged notes.
    pub async fn leads_with(&self, number: usize, notes: &[String]) -> ScenarioResult {
        self.serves(number).await?;
        self.hand_over(number).await?;
        self.client(number).must_find(NOTES, notes).await
    }

    pub fn pause(&self, number: usize) -> ScenarioResult {
        let machine = self.machine(number)?;
        machine.record(Kind::Fault, "paused");
        machine.mark_impairment(Impairment::Pause, Duration::MAX, "paused");
        expect(machine.pause(), format!("machine {number} could not be paused"))
    }

    pub fn resume(&self, number: usize) -> ScenarioResult {
        let machine = self.machine(number)?;
        machine.record(Kind::Fault, "resumed");
        self.run.trace.mark(Lane::Member(number), Mark::Over(Impairment::Pause));
        expect(machine.resume(), format!("machine {number} could not be resumed"))
    }

    /// Resumes a machine whose clock has stood still since `paused_at`.
    pub fn thaw(&self, number: usize, paused_at: tokio::time::Instant) -> ScenarioResult {
        let machine = self.machine(number)?;
        machine.record(Kind::Fault, "resumed, and its clock has not counted the pause");
        self.run.trace.mark(Lane::Member(number), Mark::Over(Impairment::Pause));
        expect(machine.thaw(paused_at), format!("machine {number} could not be resumed"))
    }

    /// Number of events of a machine that contain this text.
    pub fn count_events(&self, number: usize, words: &str) -> usize {
        self.run.trace.count(Lane::Member(number), words)
    }

    /// A client that stays with one machine.
    pub fn client(&self, machine: usize) -> Caller {
        let number = self.callers.fetch_add(1, Relaxed) + 1;
        let client = Client::for_script(number, self.run.clone(), machine, Duration::from_secs(6));
        Caller { client, run: self.run.clone(), number, written: 0 }
    }

    /// A client that moves between machines. The script checks its replies.
    pub fn caller(&self) -> caller::Caller {
        caller::Caller::new(self.callers.fetch_add(1, Relaxed) + 1, self.run.clone())
    }

    /// A client of queues that stays with one machine.
    pub fn worker(&self, machine: usize) -> Worker {
        Worker::for_script(self.callers.fetch_add(1, Relaxed) + 1, self.run.clone(), machine)
    }

    /// Opens a raw connection.
    pub async fn connection(&self, machine: usize) -> Result<Connection, String> {
        let deadline = self.deadline();
        loop {
            match Connection::open(&self.run.plan, machine, Duration::from_millis(500)).await {
                Some(connection) => return Ok(connection),
                None if self.run.trace.now() > deadline => {
                    return Err(format!("machine {machine} accepts no connection"));
                }
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    }
}

/// Sends one command over a raw connection and waits for the reply.
pub async fn say(connection: &mut Connection, words: &[&str]) -> Result<Reply, String> {
    let command: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    connection.send(&[command]).await?;
    connection.reply(Duration::from_secs(6)).await
}

/// A client for scenarios. The oracles also judge its operations.
pub struct Caller {
    client: Client,
    run: Arc<Run>,
    number: usize,
    written: u64,
}

impl Caller {
    pub fn with_timeout(mut self, ms: u64) -> Self {
        self.client.set_timeout(Duration::from_millis(ms));
        self
    }

    /// Sends one operation once.
    pub async fn ask(&mut self, object: usize, act: Act) -> Outcome {
        self.client.ask(Draft { object, cmds: vec![Cmd { key: 0, act }], transaction: false }).await
    }

    pub async fn transaction(&mut self, object: usize, cmds: Vec<Cmd>) -> Outcome {
        self.client.ask(Draft { object, cmds, transaction: true }).await
    }

    /// Reads this member's own state, on a separate connection.
    pub async fn local_read(&mut self, object: usize) -> Outcome {
        self.client.local_read(object, 0).await
    }

    /// Returns a unique text.
    pub fn text(&mut self) -> String {
        self.written += 1;
        format!("{}.{};", self.number, self.written)
    }

    /// Appends a unique text once.
    pub async fn try_write(&mut self, object: usize) -> (String, Outcome) {
        let text = self.text();
        let outcome = self.ask(object, Act::Append(text.clone())).await;
        (text, outcome)
    }

    /// Appends until a write is acknowledged, with a new text each time. Returns the acknowledged text.
    pub async fn write(&mut self, object: usize) -> Result<String, String> {
        let deadline = self.run.trace.now() + TIMEOUT;
        loop {
            match self.try_write(object).await {
                (text, Outcome::Done(_)) => return Ok(text),
                (_, last) if self.run.trace.now() > deadline => {
                    return Err(format!("no write was acknowledged: {last}"));
                }
                _ => sleep(Duration::from_millis(10)).await,
            }
        }
    }

    /// Reads until there is an answer.
    pub async fn read(&mut self, object: usize) -> Result<String, String> {
        let deadline = self.run.trace.now() + TIMEOUT;
        loop {
            match self.ask(object, Act::Get).await {
                Outcome::Done(rets) => return Ok(text_of(&rets)),
                last if self.run.trace.now() > deadline => return Err(format!("no read succeeded: {last}")),
                _ => sleep(Duration::from_millis(10)).await,
            }
        }
    }

    /// Reads, and checks that all these acknowledged texts are there.
    pub async fn must_find(&mut self, object: usize, texts: &[String]) -> ScenarioResult {
        let found = self.read(object).await?;
        let lost: Vec<_> = texts.iter().filter(|text| !found.contains(text.as_str())).collect();
        expect(lost.is_empty(), format!("acknowledged writes are missing: {lost:?}; found {found}"))
    }
}

/// The number in a string.
pub fn number_in(reply: &Reply) -> Option<u64> {
    std::str::from_utf8(reply.text()?).ok()?.parse().ok()
}

/// The text of the first reply, or an empty one.
pub fn text_of(rets: &[Ret]) -> String {
    match rets.first() {
        Some(Ret::Text(text)) => text.clone(),
        _ => String::new(),
    }
}
