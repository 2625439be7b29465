//! Simulated clients that speak RESP over simulated TCP, like any client library. They time out, reconnect, follow
//! redirects, and record what they did and saw. They never resend a write whose outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate::resp::{Reply, encode_command, parse_reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::invariants::right_copy;
use crate::invariants::{loaded_scripts, one_reply};
use crate::plan::Plan;
use crate::plan::chance::Chance;
use crate::plan::mutant::Mutant;
use crate::record::coverage;
use crate::record::history::{Act, Cmd, Op, Outcome, Ret, Script, key_name};
use crate::record::trace::{Kind, Lane};
use crate::workloads::operations;
use crate::workloads::scripts;
use crate::world::machine::{CLIENT_PORT, TENANT_PORT, address};
use crate::world::run::{Allowed, Run};

/// A connection to one machine.
pub struct Connection {
    pub machine: usize,
    stream: TcpStream,
    unread: BytesMut,
}

impl Connection {
    pub async fn open(plan: &Plan, machine: usize, timeout: Duration) -> Option<Self> {
        Self::open_at(plan, machine, if plan.has_tenant { TENANT_PORT } else { CLIENT_PORT }, timeout).await
    }

    pub async fn open_at(plan: &Plan, machine: usize, port: u16, timeout: Duration) -> Option<Self> {
        let address = address(plan, machine, port);
        let stream = tokio::time::timeout(timeout, TcpStream::connect(address)).await.ok()?.ok()?;
        Some(Self { machine, stream, unread: BytesMut::new() })
    }

    pub async fn send(&mut self, commands: &[Vec<String>]) -> Result<(), String> {
        let mut out = BytesMut::new();
        for command in commands {
            encode_command(command, &mut out);
        }
        self.send_bytes(&out).await
    }

    pub async fn send_bytes(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.stream.write_all(bytes).await.map_err(|error| error.to_string())?;
        self.stream.flush().await.map_err(|error| error.to_string())
    }

    pub async fn reply(&mut self, timeout: Duration) -> Result<Reply, String> {
        tokio::time::timeout(timeout, self.next()).await.unwrap_or_else(|_| Err("no reply in time".into()))
    }

    async fn next(&mut self) -> Result<Reply, String> {
        loop {
            let bytes = Bytes::copy_from_slice(&self.unread);
            if let Some((reply, used)) = parse_reply(&bytes).map_err(|error| error.to_string())? {
                let _ = self.unread.split_to(used);
                return Ok(reply);
            }
            if self.stream.read_buf(&mut self.unread).await.map_err(|error| error.to_string())? == 0 {
                return Err("the connection was closed".into());
            }
        }
    }
}

/// What an error reply says about the operation.
pub fn of_error(text: &[u8]) -> Option<Outcome> {
    let text = String::from_utf8_lossy(text).into_owned();
    let word = text.split(' ').next().unwrap_or_default();
    match word {
        "UNKNOWN" => Some(Outcome::Unknown(text)),
        "CLUSTERDOWN" | "DISPUTED" | "MOVED" | "LOADING" | "EXECABORT" | "MISCONF" | "OOM" | "TRYAGAIN"
        | "MASTERDOWN" => Some(Outcome::Failed(text)),
        // A script that exceeds its budget.
        "ERR" if text.contains("script-work-limit") => Some(Outcome::Failed(text)),
        // The member has not yet applied the entry that raises the feature level.
        "ERR" if text.starts_with("ERR unknown command") => Some(Outcome::Failed(text)),
        _ => None,
    }
}

/// The machine that a redirecting member has named.
pub fn moved_to(outcome: &Outcome) -> Option<usize> {
    let Outcome::Failed(text) = outcome else { return None };
    let address = text.strip_prefix("MOVED ")?.split(' ').nth(1)?;
    address.split(':').next()?.rsplit('.').next()?.parse().ok()
}

/// Converts a reply for the model; `None` if no correct server sends it.
fn of_reply(reply: &Reply) -> Option<Ret> {
    match reply {
        Reply::Null => Some(Ret::Nil),
        Reply::Simple(text) if &text[..] == b"OK" => Some(Ret::Done),
        Reply::Int(n) => Some(Ret::Int(*n)),
        Reply::Bulk(text) => Some(Ret::Text(String::from_utf8_lossy(text).into_owned())),
        // A listing of keys, with or without a cursor.
        Reply::Array(parts) => match &parts[..] {
            [_, Reply::Array(keys)] => Some(Ret::Int(keys.len() as i64)),
            keys => Some(Ret::Int(keys.len() as i64)),
        },
        _ => None,
    }
}

/// Adds keys that no client reads, so that snapshots and checkpoints take longer.
pub async fn preload(run: &Arc<Run>) {
    const KEY_BYTES: usize = 1000;
    let commands = (0..run.plan.preload).map(|n| {
        let text = format!("{n};");
        vec!["SET".to_owned(), format!("large:{n}"), text.repeat(KEY_BYTES / text.len())]
    });
    let canary = run.plan.has_canary().then(|| ["SET", right_copy::KEY, right_copy::RIGHT].map(str::to_owned).to_vec());
    let commands: Vec<Vec<String>> = canary.into_iter().chain(commands).collect();
    let (timeout, plan) = (Duration::from_secs(2), run.plan.clone());
    let sent = run.operator().spawn(async move {
        let mut connection = Connection::open(&plan, 1, timeout).await?;
        connection.send(&commands).await.ok()?;
        for _ in &commands {
            connection.reply(timeout).await.ok()?;
        }
        Some(())
    });
    // On failure the run continues without them.
    let _ = sent.await;
}

/// A client and its task.
pub struct Client {
    pub number: usize,
    run: Arc<Run>,
    chance: Chance,
    connection: Option<Connection>,
    /// The machine to connect to next, if the last server named one.
    sent_to: Option<usize>,
    /// The connection for local reads, and its number.
    reader: Option<(u64, Connection)>,
    written: u64,
    /// Clients of scenarios stay with one machine and use this timeout.
    home: Option<(usize, Duration)>,
}

impl Client {
    pub fn new(number: usize, run: Arc<Run>) -> Self {
        let chance = Chance::new(run.plan.seed.rotate_left(8) ^ number as u64);
        Self { number, run, chance, connection: None, sent_to: None, reader: None, written: 0, home: None }
    }

    pub fn for_script(number: usize, run: Arc<Run>, machine: usize, timeout: Duration) -> Self {
        Self { home: Some((machine, timeout)), ..Self::new(number, run) }
    }

    pub fn set_timeout(&mut self, timeout: Duration) {
        self.home = self.home.map(|(machine, _)| (machine, timeout));
    }

    /// For scenarios: connects if necessary, and sends the operation once.
    pub async fn ask(&mut self, draft: operations::Draft) -> Outcome {
        if self.connection.is_none() {
            self.connect().await;
        }
        self.sent_to = None;
        self.one(draft).await
    }

    pub async fn work(mut self) {
        while !self.run.clients_stop() {
            let think = self.run.plan.think.as_micros() as u64;
            sleep(Duration::from_micros(self.chance.below(2 * think))).await;
            let may = self.connection.as_ref().map_or(Allowed::All, |c| self.run.may(c.machine));
            // A restricted client must stay where the schedule needs it.
            if self.connection.is_none() || may == Allowed::All && self.chance.one_in(60) {
                self.connect().await;
                continue;
            }
            if self.run.plan.tuning.step_us > 0 && may == Allowed::All && self.chance.one_in(40) {
                self.long_reads().await;
                continue;
            }
            if self.run.plan.scripts && may == Allowed::All && self.chance.one_in(100) {
                self.load_script().await;
                continue;
            }
            let only_reads = may != Allowed::All;
            match self.chance.below(10) {
                _ if may == Allowed::Nothing => {}
                0 if !only_reads && self.run.plan.has_shards => self.long_pipeline().await,
                0 | 1 if !only_reads => self.pipeline().await,
                2 if !only_reads => self.watched().await,
                3 => {
                    let (object, key) = operations::draw_local(&mut self.chance);
                    self.local_read(object, key).await;
                }
                _ => {
                    let op = operations::draw(&mut self.chance, &mut self.written, self.number, &self.run.plan);
                    if !only_reads || op.cmds.iter().all(|cmd| cmd.act.is_read()) {
                        self.with_another_try(op).await;
                    }
                }
            }
        }
    }

    /// Lists all keys many times in one pipeline, on a connection of its own. The replies do not matter.
    async fn long_reads(&mut self) {
        let (machine, timeout) = (self.somewhere(), self.timeout());
        let Some(mut connection) = Connection::open(&self.run.plan, machine, Duration::from_millis(500)).await else {
            return;
        };
        let commands = vec![vec!["KEYS".to_owned(), "nomatch*".to_owned()]; self.chance.between(1, 32) as usize];
        if connection.send(&commands).await.is_ok() {
            for _ in &commands {
                if connection.reply(timeout).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Retries an operation that certainly failed. The retry writes new values, so that the outcome of each attempt is
    /// visible.
    async fn with_another_try(&mut self, op: operations::Draft) {
        let again = operations::with_new_values(&op, &mut self.chance, &mut self.written, self.number, &self.run.plan);
        let outcome = self.one(op).await;
        if !matches!(&outcome, Outcome::Failed(_)) || !self.chance.one_in(4) {
            return;
        }
        if self.connection.is_none() {
            self.connect().await;
        }
        // Schedules restrict the clients of some machines.
        if self.connection.as_ref().is_some_and(|connection| self.run.may(connection.machine) == Allowed::All) {
            self.run.cover(coverage::SENT_AGAIN);
            self.one(again).await;
        }
    }

    async fn connect(&mut self) {
        let machine = self.somewhere();
        self.connection = Connection::open(&self.run.plan, machine, Duration::from_millis(500)).await;
    }

    fn somewhere(&mut self) -> usize {
        let count = self.run.machines().len() as u64;
        let home = self.home.map(|(machine, _)| machine);
        self.sent_to.take().or(home).unwrap_or_else(|| self.chance.between(1, count) as usize)
    }

    fn timeout(&mut self) -> Duration {
        self.home.map_or_else(|| self.chance.millis(200, 4000), |(_, timeout)| timeout)
    }

    /// Sometimes a client sends its next operation as a script.
    fn script(&mut self, draft: &operations::Draft) -> Option<Script> {
        // With shards, scripts cannot list keys.
        if self.run.plan.has_shards && draft.cmds.iter().any(|cmd| matches!(cmd.act, Act::Listed(_))) {
            return None;
        }
        let machine = self.connection.as_ref()?.machine;
        if !self.run.plan.scripts || self.run.may(machine) != Allowed::All || !self.chance.one_in(4) {
            return None;
        }
        self.run.cover(coverage::SCRIPTS);
        let loaded = self.run.loaded_scripts.lock();
        let call = if loaded.is_empty() || self.chance.one_in(3) {
            ("EVAL", scripts::BODY.to_owned())
        } else {
            self.chance.pick(&loaded).clone()
        };
        Some(Script { call, endless: self.chance.one_in(20) })
    }

    /// Loads a script that all clients can call from then on.
    async fn load_script(&mut self) {
        let load = self.chance.pick(scripts::LOADS);
        self.written += 1;
        let name = format!("s{}_{}", self.number, self.written);
        if self.run.plan.mutant == Some(Mutant::LoadNotAwaited) && load.call == "FCALL" {
            self.run.loaded_scripts.lock().push((load.call, name.clone()));
        }
        let (timeout, asked) = (self.timeout(), self.run.trace.now_ns());
        let Some(mut connection) = self.connection.take() else { return };
        if connection.send(&[load.words(&name)]).await.is_err() {
            return;
        }
        let Ok(reply) = connection.reply(timeout).await else { return };
        self.run.trace.record(Lane::Client(self.number), Kind::Op, format!("loads script {name} -> {reply:?}"));
        match &reply {
            Reply::Bulk(text) => {
                let name = String::from_utf8_lossy(text).into_owned();
                self.run.loaded_scripts.lock().push((load.call, name));
            }
            reply => match reply.error().and_then(of_error) {
                Some(outcome) => self.sent_to = moved_to(&outcome),
                None => one_reply::odd(&self.run.trace, self.number, reply, "the load of a script", asked),
            },
        }
        if self.sent_to.is_none() {
            self.connection = Some(connection);
        }
    }

    fn begin(&self, draft: operations::Draft, script: Option<Script>) -> Op {
        Op {
            client: self.number,
            machine: self.connection.as_ref().map_or(0, |connection| connection.machine),
            object: draft.object,
            cmds: draft.cmds,
            watched: None,
            transaction: draft.transaction || script.is_some(),
            script,
            call: self.run.trace.now_ns(),
            ret: u64::MAX,
            outcome: Outcome::Unknown("not sent".into()),
        }
    }

    fn end(&mut self, mut op: Op, outcome: Outcome) {
        op.ret = self.run.trace.now_ns();
        if let Some(machine) = moved_to(&outcome) {
            self.sent_to = Some(machine);
            self.connection = None;
        }
        if matches!(&outcome, Outcome::Failed(text) if text.starts_with("LOADING")) {
            self.run.cover(coverage::LOADING);
        }
        if op.script.as_ref().is_some_and(|script| script.endless) && matches!(&outcome, Outcome::Failed(_)) {
            self.run.cover(coverage::ENDLESS);
        }
        op.outcome = outcome;
        self.run.trace.record(Lane::Client(self.number), Kind::Op, op.to_string());
        self.run.history.lock().push(op);
    }

    fn odd(&self, reply: &Reply, to: &Op) {
        one_reply::odd(&self.run.trace, self.number, reply, &to.to_string(), to.call);
    }

    /// Keeps a connection without pending replies.
    fn keep(&mut self, connection: Connection, last: &Op) {
        one_reply::surplus(&self.run.trace, self.number, &connection.unread, last.call);
        self.connection = Some(connection);
    }

    fn commands(op: &Op) -> Vec<Vec<String>> {
        if let Some(script) = &op.script {
            return vec![scripts::words(op, script)];
        }
        let mut commands: Vec<Vec<String>> =
            op.cmds.iter().map(|cmd| cmd.act.command(&key_name(op.object, cmd.key))).collect();
        if op.transaction {
            commands.insert(0, vec!["MULTI".into()]);
            commands.push(vec!["EXEC".into()]);
        }
        commands
    }

    /// Sometimes a client closes a healthy connection. Clients of scenarios never do.
    fn goes_away(&mut self) -> bool {
        self.home.is_none() && self.chance.one_in(200)
    }

    /// Sends one operation and waits for its outcome.
    pub async fn one(&mut self, draft: operations::Draft) -> Outcome {
        let script = self.script(&draft);
        let op = self.begin(draft, script);
        let timeout = self.timeout();
        let Some(mut connection) = self.connection.take() else { return Outcome::Failed("no connection".into()) };
        let mut outcome = if op.transaction && self.run.plan.mutant == Some(Mutant::SplitExec) {
            self.in_parts(&mut connection, &op, timeout).await
        } else {
            match connection.send(&Self::commands(&op)).await {
                Err(error) => Outcome::Unknown(error),
                Ok(()) if self.goes_away() => Outcome::Unknown("the client went away".into()),
                Ok(()) => self.outcome(&mut connection, &op, timeout).await,
            }
        };
        if !matches!(&outcome, Outcome::Unknown(why) if !why.starts_with("UNKNOWN")) {
            self.keep(connection, &op);
        }
        if matches!(&outcome, Outcome::Unknown(_)) && !op.is_read() {
            match self.run.plan.mutant {
                Some(Mutant::RetriedAfterUnknown) => outcome = self.again(&op, timeout).await,
                Some(Mutant::FailureThatHappened) => outcome = Outcome::Failed("a lie".into()),
                _ => {}
            }
        }
        self.end(op, outcome.clone());
        outcome
    }

    /// Reads the state of one member over a READONLY connection, which is reused.
    pub async fn local_read(&mut self, object: usize, key: u8) -> Outcome {
        let timeout = self.timeout();
        let elsewhere = self.run.plan.mutant == Some(Mutant::LocalReadsAnywhere);
        let kept = self.reader.take_if(|_| elsewhere).map(|(number, _)| number);
        if self.reader.is_none() || self.home.is_none() && self.chance.one_in(30) {
            let machine = self.somewhere();
            let Some(mut connection) = Connection::open(&self.run.plan, machine, Duration::from_millis(500)).await
            else {
                return Outcome::Failed("no connection".into());
            };
            let said = connection.send(&[vec!["READONLY".into()]]).await;
            match connection.reply(timeout).await {
                Ok(Reply::Simple(_)) if said.is_ok() => {}
                _ => return Outcome::Failed("READONLY was not answered".into()),
            }
            self.reader = Some((kept.unwrap_or_else(|| self.run.next_connection()), connection));
        }
        let Some((number, mut connection)) = self.reader.take() else { return Outcome::Failed("no connection".into()) };
        let draft = operations::Draft { object, cmds: vec![Cmd { key, act: Act::Get }], transaction: false };
        let mut op = self.begin(draft, None);
        op.machine = connection.machine;
        let outcome = self.exchange(&mut connection, &op, timeout).await;
        if !matches!(outcome, Outcome::Unknown(_)) {
            self.reader = Some((number, connection));
        }
        op.ret = self.run.trace.now_ns();
        op.outcome = outcome.clone();
        self.run.trace.record(Lane::Client(self.number), Kind::Op, format!("READONLY {op}"));
        self.run.local_reads.lock().push((number, op));
        outcome
    }

    /// For a mutant: resends an operation of unknown outcome, which no client may do.
    async fn again(&mut self, op: &Op, timeout: Duration) -> Outcome {
        self.connect().await;
        let Some(mut connection) = self.connection.take() else { return Outcome::Unknown("no connection".into()) };
        self.exchange(&mut connection, op, timeout).await
    }

    /// For a mutant: sends the commands of a transaction one by one.
    async fn in_parts(&mut self, connection: &mut Connection, op: &Op, timeout: Duration) -> Outcome {
        let mut rets = Vec::new();
        for cmd in &op.cmds {
            let part = Op { cmds: vec![cmd.clone()], transaction: false, ..op.clone() };
            if let Err(error) = connection.send(&Self::commands(&part)).await {
                return Outcome::Unknown(error);
            }
            match self.outcome(connection, &part, timeout).await {
                Outcome::Done(part) => rets.extend(part),
                first if rets.is_empty() => return first,
                _ => return Outcome::Unknown("half of it".into()),
            }
        }
        Outcome::Done(rets)
    }

    /// Sends one operation and reads its replies.
    async fn exchange(&mut self, connection: &mut Connection, op: &Op, timeout: Duration) -> Outcome {
        match connection.send(&Self::commands(op)).await {
            Err(error) => Outcome::Unknown(error),
            Ok(()) => self.outcome(connection, op, timeout).await,
        }
    }

    /// Reads all replies of one operation.
    async fn outcome(&mut self, connection: &mut Connection, op: &Op, timeout: Duration) -> Outcome {
        let mut replies = Vec::new();
        for _ in 0..Self::commands(op).len() {
            match connection.reply(timeout).await {
                Ok(reply) => replies.push(reply),
                Err(error) => return Outcome::Unknown(error),
            }
        }
        let Some(last) = replies.last() else { return Outcome::Unknown("nothing was asked".into()) };
        if let Some(error) = last.error() {
            if loaded_scripts::is_missing(error) {
                loaded_scripts::missing(op, &self.run.trace);
                return Outcome::Failed(String::from_utf8_lossy(error).into_owned());
            }
            return of_error(error).unwrap_or_else(|| {
                self.odd(last, op);
                Outcome::Unknown("an odd error".into())
            });
        }
        let parts = match (op.transaction, last) {
            (true, Reply::Null) => return Outcome::Aborted,
            (true, Reply::Array(parts)) => &parts[..],
            _ => std::slice::from_ref(last),
        };
        let rets: Option<Vec<Ret>> = parts.iter().map(of_reply).collect();
        match rets {
            Some(rets) if rets.len() == op.cmds.len() => Outcome::Done(rets),
            _ => {
                self.odd(last, op);
                Outcome::Unknown("an odd reply".into())
            }
        }
    }

    /// Sends several commands in a pipeline, with ECHO between them to verify the order of the replies.
    async fn pipeline(&mut self) {
        let count = self.chance.between(2, 6);
        let mut ops = Vec::new();
        for _ in 0..count {
            let draft = operations::draw(&mut self.chance, &mut self.written, self.number, &self.run.plan);
            let script = self.script(&draft);
            ops.push((self.begin(draft, script), Some(self.chance.next())));
        }
        self.send_pipeline(ops).await;
    }

    /// Sends a pipeline without ECHO, so that its commands can run together although their shards differ.
    async fn long_pipeline(&mut self) {
        let drafts = operations::draw_pipeline(&mut self.chance, &mut self.written, self.number);
        let ops = drafts.into_iter().map(|draft| (self.begin(draft, None), None)).collect();
        self.send_pipeline(ops).await;
        if self.connection.is_some() {
            self.run.cover(coverage::LONG_PIPELINES);
        }
    }

    /// Sends operations at once, each with the number for the ECHO after it, if any.
    async fn send_pipeline(&mut self, ops: Vec<(Op, Option<u64>)>) {
        let timeout = self.timeout();
        let Some(mut connection) = self.connection.take() else { return };
        let mut commands = Vec::new();
        for (op, echo) in &ops {
            commands.extend(Self::commands(op));
            commands.extend(echo.map(|echo| vec!["ECHO".into(), echo.to_string()]));
        }
        let mut lost = connection.send(&commands).await.err();
        let last = ops.last().map(|(op, _)| op.clone());
        for (op, echo) in ops {
            let outcome = match &lost {
                Some(why) => Outcome::Unknown(why.clone()),
                None => self.outcome(&mut connection, &op, timeout).await,
            };
            if let Outcome::Unknown(why) = &outcome
                && !why.starts_with("UNKNOWN")
            {
                lost.get_or_insert_with(|| why.clone());
            }
            let asked = op.call;
            self.end(op, outcome);
            if let Some(echo) = echo.filter(|_| lost.is_none()) {
                let has_users = self.run.plan.admins > 0 || self.run.plan.has_tenant;
                match connection.reply(timeout).await {
                    // A member that cannot confirm its users rejects every command.
                    Ok(Reply::Error(text)) if has_users && text.starts_with(b"CLUSTERDOWN") => {}
                    Ok(reply) => one_reply::echo(&self.run.trace, self.number, &reply, &echo.to_string(), asked),
                    Err(why) => lost = Some(why),
                }
            }
        }
        if lost.is_none()
            && self.sent_to.is_none()
            && let Some(last) = last
        {
            self.keep(connection, &last);
        }
    }

    /// WATCH, a read, and a transaction that may run only if the value is unchanged. A script compares the value
    /// itself.
    async fn watched(&mut self) {
        let Some(draft) = operations::draw_watched(&mut self.chance, &mut self.written, self.number) else {
            return;
        };
        let timeout = self.timeout();
        let object = draft.object;
        let look = operations::Draft { object, cmds: vec![Cmd { key: 0, act: Act::Get }], transaction: false };
        let (look, script) = (self.begin(look, None), self.script(&draft));
        let Some(mut connection) = self.connection.take() else { return };
        let name = key_name(object, 0);
        let mut commands = vec![vec!["GET".to_owned(), name.clone()]];
        if script.is_none() {
            commands.insert(0, vec!["WATCH".to_owned(), name]);
        }
        if connection.send(&commands).await.is_err() {
            return;
        }
        if script.is_none() && !matches!(connection.reply(timeout).await, Ok(Reply::Simple(_))) {
            return;
        }
        let seen = self.outcome(&mut connection, &look, timeout).await;
        self.end(look, seen.clone());
        let Outcome::Done(rets) = seen else { return };
        let mut op = self.begin(draft, script);
        op.machine = connection.machine;
        op.watched = Some((0, rets[0].clone()));
        let outcome = self.exchange(&mut connection, &op, timeout).await;
        if !matches!(&outcome, Outcome::Unknown(_)) && self.sent_to.is_none() {
            self.keep(connection, &op);
        }
        self.end(op, outcome);
    }

    /// After the faults: reads every object through one machine's port, and writes there, until all succeed or the
    /// deadline passes. Returns the last error.
    pub async fn last_look(&mut self, machine: usize, deadline: impl Fn() -> Duration) -> Result<(), String> {
        let mut last = "no connection".to_owned();
        for draft in operations::last_look(machine, self.run.plan.scenario.is_some()) {
            loop {
                if self.run.trace.now() > deadline() {
                    return Err(last);
                }
                if self.connection.is_none() {
                    let target = self.sent_to.take().unwrap_or(machine);
                    self.connection = Connection::open(&self.run.plan, target, Duration::from_millis(500)).await;
                }
                if self.connection.is_none() {
                    sleep(Duration::from_millis(50)).await;
                    continue;
                }
                match self.one(draft.clone()).await {
                    Outcome::Done(_) => break,
                    other => last = other.to_string(),
                }
                sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(())
    }
}
