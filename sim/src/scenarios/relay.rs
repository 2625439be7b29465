//! The change log of a tenant whose shards come and go, under random faults.
//!
//! A reader takes one export after another, and must get from each to the next with the changes between them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::link::input::Input;
use quorate::link::rdb;
use quorate::resp::Reply;
use quorate_keyspace::ChangePosition;
use quorate_keyspace::base::resp::read_command;
use quorate_keyspace::number::parse_int;
use quorate_shard::tenant::export::{Export, Target};

use super::script::{ScenarioResult, Stage, expect};
use super::shards::{ACCOUNTS, BANK, Bank, change_shards, insist, reshard};
use super::tenants::ask;
use crate::workloads::caller::Caller;

/// The numbers that one connection writes to database 1 ascend, and have the same quotient by this.
const PER_CONNECTION: i64 = 10_000;

/// A copy of the bank. All its values are numbers.
#[derive(Default)]
struct Copy {
    dbs: [BTreeMap<Vec<u8>, i64>; 4],
    db: usize,
    is_atomic: bool,
    /// The last number of each connection.
    last: BTreeMap<i64, i64>,
    position: ChangePosition,
}

impl Copy {
    fn apply(&mut self, args: &[&[u8]]) -> ScenarioResult {
        let odd = || format!("the copy cannot apply {}", args.join(&b' ').escape_ascii());
        let (keys, number) = (&mut self.dbs[self.db], |text: &[u8]| parse_int(text).ok_or_else(odd));
        match (&args[0].to_ascii_uppercase()[..], &args[1..]) {
            (b"SELECT", [db]) => self.db = number(db)? as usize,
            (b"MULTI" | b"EXEC", []) => self.is_atomic = !self.is_atomic,
            (b"INCR", [key]) => *keys.entry(key.to_vec()).or_default() += 1,
            (b"DECR", [key]) => *keys.entry(key.to_vec()).or_default() -= 1,
            (b"PING", []) => {}
            (b"SWAPDB", _) => self.dbs.swap(2, 3),
            (b"RENAME", [from, to]) => {
                let value = keys.remove(*from).ok_or_else(odd)?;
                keys.insert(to.to_vec(), value);
            }
            (b"SET", [key, value]) => {
                let value = number(value)?;
                keys.insert(key.to_vec(), value);
                let last = self.last.insert(value / PER_CONNECTION, value);
                expect(last < Some(value), format!("the change log has {value} after {last:?}"))?;
            }
            // An integer of an RDB file.
            (b"LOAD", [key, _, [0, 0xc0..=0xc2, low @ .., high]]) => {
                let value = low.iter().rfold(i64::from(high.cast_signed()), |all, byte| all << 8 | i64::from(*byte));
                expect(keys.insert(key.to_vec(), value).is_none(), odd())?;
            }
            _ => return Err(odd()),
        }
        Ok(())
    }

    fn check_total(&self) -> ScenarioResult {
        let total: Option<i64> = ACCOUNTS.iter().map(|account| self.dbs[0].get(account.as_bytes())).sum();
        expect(self.is_atomic || total == Some(0), format!("the accounts of the copy have {total:?}"))
    }

    /// `None` if that machine cannot export now.
    async fn exported(s: &Stage, number: usize) -> Result<Option<Self>, String> {
        let Some((file, position)) = export(s, number).await else { return Ok(None) };
        let (mut copy, mut commands) = (Self { position, ..Self::default() }, Vec::new());
        let (input, summary) = (&mut Input::new((&file[..], 4096)), &mut rdb::Summary::default());
        rdb::read(input, &mut commands, rdb::Options::default(), summary).await.map_err(|error| error.to_string())?;
        let (mut rest, mut args) = (&commands[..], Vec::new());
        while let Ok(size) = read_command(rest, &mut args) {
            copy.apply(&args)?;
            rest = &rest[size..];
        }
        copy.check_total().map(|()| Some(copy))
    }

    /// Reads the changes up to a later export, and compares. Returns false if no member has them, as after snapshots.
    async fn reaches(&mut self, client: &mut Caller, id: &str, next: &Self) -> Result<bool, String> {
        expect(self.position.id == next.position.id, "a new change log has begun")?;
        let mut failures = 0;
        while self.position.index < next.position.index {
            let reply = ask(client, BANK, &format!("CHANGES {id} {} BLOCK 100", self.position.index)).await;
            let records = reply.as_ref().and_then(Reply::elements).unwrap_or_default();
            failures += usize::from(records.is_empty());
            if failures > 40 {
                return Ok(false);
            }
            for record in records {
                let Some([Reply::Int(index), _, Reply::Array(commands)]) = record.elements() else {
                    return Err(format!("this is no record: {record:?}"));
                };
                if self.position.index == next.position.index {
                    break;
                }
                for command in commands {
                    self.apply(&Vec::from_iter(command.elements().unwrap_or_default().iter().filter_map(Reply::text)))?;
                    self.check_total()?;
                }
                self.position.index = *index as u64;
            }
        }
        expect(self.dbs == next.dbs, format!("the changes lead to {:?}, and the export has {:?}", self.dbs, next.dbs))?;
        Ok(true)
    }
}

async fn export(s: &Stage, number: usize) -> Option<(Vec<u8>, ChangePosition)> {
    let machine = s.machine(number).ok()?;
    let router = machine.router(BANK)?;
    let node = madsim::runtime::Handle::current().get_node(machine.built()?).filter(|_| machine.is_on())?;
    let file = node.spawn(async move {
        let export = Export::of(&router, Target::Redis, true).await.ok()?;
        let (position, outcome, mut file) = (export.position, export.outcome(), Vec::new());
        let mut pieces = export.pieces();
        while let Some(piece) = pieces.recv().await {
            file.extend(piece);
        }
        outcome().ok().map(|()| (file, position))
    });
    file.await.ok()?
}

/// Writes ascending numbers to keys of all shards, and sometimes swaps two databases.
async fn write_in_order(s: Stage) -> ScenarioResult {
    let (mut client, mut number) = (s.caller(), 0);
    while !s.run.is_healed() && client.goes_on(50).await {
        number += PER_CONNECTION - number % PER_CONNECTION;
        ask(&mut client, BANK, "SELECT 2; MULTI; INCR a; SWAPDB 2 3; INCR b; EXEC").await;
        let mut is_connected = ask(&mut client, BANK, "SELECT 1").await.is_some();
        while is_connected && !client.chance.one_in(30) {
            number += 1;
            let line = format!("SET {} {number}", client.chance.pick(&ACCOUNTS));
            let replies = client.send(&line, Duration::from_secs(3)).await;
            is_connected = replies.is_some_and(|replies| replies[0].error().is_none());
        }
    }
    Ok(())
}

/// Every prefix of the changes keeps the bank's total and the order of each connection.
pub async fn changes_continue_an_export_through_moves(s: Stage) -> ScenarioResult {
    let mut client = s.caller();
    let mut bank = Bank::open(&s, *client.chance.pick(&[1, 3, 4])).await?;
    insist(&s, &mut client, "CONFIG SET change-log yes").await?;
    let id = loop {
        let info = insist(&s, &mut client, "INFO replication").await?;
        let text = String::from_utf8_lossy(info.text().unwrap_or_default());
        if let Some(id) = text.lines().find_map(|line| line.strip_prefix("change_log_id:")) {
            break id.to_owned();
        }
    };
    bank.tasks.extend([tokio::spawn(change_shards(s.clone())), tokio::spawn(write_in_order(s.clone()))]);
    let stage = s.clone();
    let mut operator = Some(tokio::spawn(async move {
        stage.random_faults().await;
        bank.stop_clients().await?;
        for shards in [3, 1] {
            reshard(&stage, BANK, shards).await?;
            insist(&stage, &mut stage.caller(), "MULTI; DECR a; INCR b; EXEC").await?;
        }
        ScenarioResult::Ok(())
    }));
    let (mut copy, mut deadline) = (None::<Copy>, Duration::MAX);
    while s.run.trace.now() < deadline {
        s.wait(client.chance.between(1, 1500)).await;
        if let Some(operator) = operator.take_if(|operator| operator.is_finished()) {
            operator.await.map_err(|error| error.to_string())??;
            deadline = s.deadline();
        }
        let Some(mut next) = Copy::exported(&s, *client.chance.pick(&s.numbers())).await? else { continue };
        if let Some(mut copy) = copy.take()
            && copy.reaches(&mut client, &id, &next).await?
        {
            s.run.cover("exports that the change log continues");
            next.last = copy.last;
            if operator.is_none() {
                return Ok(());
            }
        }
        copy = Some(next);
    }
    Err("the reader has not reached the end".into())
}
