//! A client that sends pipelines to random machines. The workloads that check their own replies are built on it.

use std::sync::Arc;
use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::sleep;

use crate::invariants::one_reply;
use crate::plan::chance::Chance;
use crate::record::trace::{Kind, Lane};
use crate::workloads::client::{Connection, of_error};
use crate::world::run::{Allowed, Run};

/// The words of a command.
pub type Command = Vec<String>;

/// A command whose words have no spaces.
pub fn command(text: &str) -> Command {
    text.split(' ').map(str::to_owned).collect()
}

fn pipeline(text: &str) -> Vec<Command> {
    text.split("; ").map(command).collect()
}

/// A client and its connection.
pub struct Caller {
    pub number: usize,
    pub run: Arc<Run>,
    pub chance: Chance,
    pub connection: Option<Connection>,
}

impl Caller {
    pub fn new(number: usize, run: Arc<Run>) -> Self {
        let chance = Chance::new(run.plan.seed.rotate_left(20) ^ number as u64);
        Self { number, run, chance, connection: None }
    }

    /// Waits for a random time. Returns false if the clients have to stop.
    pub async fn goes_on(&mut self, most_ms: u64) -> bool {
        sleep(self.chance.millis(1, most_ms)).await;
        !self.run.clients_stop()
    }

    /// Sends commands on its connection, which a timeout closes. Semicolons separate the commands, and spaces the
    /// words. Returns no replies unless it has got all.
    pub async fn send(&mut self, text: &str, timeout: Duration) -> Option<Vec<Reply>> {
        self.send_commands(&pipeline(text), timeout).await
    }

    /// Like [`Caller::send`], for words that may contain spaces.
    pub async fn send_commands(&mut self, commands: &[Command], timeout: Duration) -> Option<Vec<Reply>> {
        let mut connection = self.connection.take()?;
        while self.run.may(connection.machine) != Allowed::All {
            sleep(Duration::from_millis(20)).await;
        }
        let mut replies = Vec::new();
        connection.send(commands).await.ok()?;
        while replies.len() < commands.len()
            && let Ok(reply) = connection.reply(timeout).await
        {
            replies.push(reply);
        }
        let text = Vec::from_iter(commands.iter().map(|words| words.join(" "))).join("; ");
        let event = format!("machine {}: {text:.120} -> {replies:?}", connection.machine);
        self.run.trace.record(Lane::Client(self.number), Kind::Op, event);
        self.connection = (replies.len() == commands.len()).then_some(connection);
        self.connection.is_some().then_some(replies)
    }

    /// Like [`Caller::send`], but connects if necessary, and moves to another machine after an error.
    pub async fn ask(&mut self, text: &str) -> Option<Vec<Reply>> {
        self.ask_commands(&pipeline(text)).await
    }

    /// Like [`Caller::ask`], for words that may contain spaces.
    pub async fn ask_commands(&mut self, commands: &[Command]) -> Option<Vec<Reply>> {
        if self.connection.is_none() || self.chance.one_in(10) {
            let machine = self.chance.between(1, self.run.machines().len() as u64) as usize;
            self.connection = Connection::open(&self.run.plan, machine, Duration::from_millis(500)).await;
        }
        // Short timeouts let a retry overtake its first attempt.
        let timeout = if self.chance.one_in(8) { self.chance.millis(1, 50) } else { self.chance.millis(300, 1500) };
        let replies = self.send_commands(commands, timeout).await?;
        self.connection.take_if(|_| replies.iter().any(|reply| reply.error().is_some()));
        Some(replies)
    }

    /// Whether a reply is an error. Reports it unless faults can cause it.
    pub fn has_failed(&self, reply: &Reply, text: &str) -> bool {
        if reply.error().is_some_and(|error| of_error(error).is_none()) {
            one_reply::odd(&self.run.trace, self.number, reply, text, self.run.trace.now_ns());
        }
        reply.error().is_some()
    }

    pub fn violation(&self, invariant: &'static str, text: &str) {
        self.run.trace.violation(invariant, format!("client {}: {text}", self.number));
    }
}
