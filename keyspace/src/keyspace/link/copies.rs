//! Runs a batch's commands across shards on copies of their keys, and returns their effects as commands on single keys.
//!
//! A move between lists becomes a pop and a push. Any other command becomes the new values of the keys that it has
//! changed.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use bytes::Bytes;

use super::call::{Call, Target};
use super::queries::{EXISTENCE, Extent, Need, WHOLE};
use crate::base::args::{Args, is};
use crate::base::dialect::Dialect;
use crate::base::error::{CmdError, Corrupt};
use crate::base::number::parse_int;
use crate::base::reply::{Proto, ReplyBuf};
use crate::base::wire::Reader;
use crate::commands::record::record_key;
use crate::cx::WriteCx;
use crate::cx::read_replies::Blocking;
use crate::effects::Recorder;
use crate::item::Item;
use crate::spec::{Group, Sharding, key, keys_of};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::LinkPosition;
use crate::state::shards::layout::Layout;
use crate::state::view::View;
use crate::trie::Keyed;

/// Keys, each with commands that change it. These begin with SELECT.
type KeyEffects<'a> = Vec<(&'a [u8], Vec<u8>)>;

/// Marks the calls on which a later one across shards depends, and leaves each only the keys that matter. Returns the
/// keys to copy.
pub(super) fn needs<'a>(calls: &mut [Call<'a>]) -> BTreeMap<&'a [u8], Need> {
    let mut needs = BTreeMap::<&[u8], Need>::new();
    for call in calls.iter_mut().rev().skip_while(|call| call.target != Target::Across) {
        let db = only_database(call);
        let is_needed = |key: &&[u8]| needs.get(key).is_some_and(|need| need.db.zip(db).is_none_or(|(a, b)| a == b));
        call.runs_on_copies = match call.target {
            Target::All => {
                call.row.is_some_and(|(command, _)| !matches!(command.meta.group, Group::Scripting | Group::Search))
            }
            Target::Owner(_) => call.keys.iter().any(is_needed),
            Target::Across => true,
        };
        if !call.runs_on_copies {
            continue;
        }
        if call.width().is_some() {
            call.keys.retain(is_needed);
            continue;
        }
        if is_move(call) {
            call.keys.retain(|key| *key == call.args[1] || is_needed(key));
        }
        if call.target == Target::All && db.is_none() {
            needs.values_mut().for_each(|need| need.db = None);
        }
        let overwritten = overwritten(call);
        for key in &call.keys {
            let more = if overwritten.contains(key) { EXISTENCE } else { list_ends(call).unwrap_or(WHOLE) };
            let need = needs.entry(key).or_insert(Need { extent: EXISTENCE, db });
            *need = Need { extent: need.extent.saturating_add(more), db: db.filter(|_| need.db == db) };
        }
    }
    needs
}

/// The database of a call, unless it can reach others.
fn only_database(call: &Call<'_>) -> Option<u16> {
    let reaches_others = match call.row.map(|(command, _)| command.meta.name) {
        Some("move" | "swapdb") => true,
        Some("copy") => call.args[3..].iter().any(|arg| is(arg, "db")),
        _ => call.is_script(),
    };
    (!reaches_others).then_some(call.db)
}

/// The first move across shards that needs its whole source list only because of an earlier call, such as LREM.
pub(super) fn first_dependent_move<'c, 'a>(calls: &'c [Call<'a>]) -> Option<&'c Call<'a>> {
    let mut whole = BTreeSet::new();
    calls.iter().find(|call| {
        if call.runs_on_copies && call.width().is_none() && list_ends(call).is_none() {
            whole.extend(call.keys.iter().copied());
        }
        call.target == Target::Across && is_move(call) && whole.contains(call.args[1])
    })
}

fn is_move(call: &Call<'_>) -> bool {
    call.row.is_some_and(|(command, _)| command.meta.sharding == Sharding::ListEnds)
}

/// The number of elements at each end of a list that a call can reach, if it needs no others.
fn list_ends(call: &Call<'_>) -> Option<Extent> {
    match (call.row?.0.meta.name, call.args.get(2)) {
        ("lpop" | "rpop", Some(count)) => parse_int(count)?.max(1).try_into().ok(),
        ("lpop" | "rpop" | "lpush" | "rpush" | "lpushx" | "rpushx" | "pexpireat" | "persist", _) => Some(1),
        _ => is_move(call).then_some(1),
    }
}

/// The keys that a call across shards replaces without reading their values.
fn overwritten<'a>(call: &Call<'a>) -> BTreeSet<&'a [u8]> {
    let row = call.row.filter(|_| call.target == Target::Across);
    let keys = row.and_then(|(command, _)| keys_of(&command.meta, &call.args).into_iter().next()).unwrap_or_default();
    let with = |wanted: bool| -> BTreeSet<_> {
        keys.iter().filter(|(_, flags)| (flags & key::OW != 0) == wanted).map(|(at, _)| call.args[*at]).collect()
    };
    &with(true) - &with(false)
}

/// A keyspace with only the copies.
pub(super) struct Copies(KeyspaceState);

impl Copies {
    /// Joins the answers to [`Query::Copies`](super::Query::Copies), if there are any.
    pub(super) fn of(answers: &[Bytes], dialect: Dialect) -> Result<Option<Self>, Corrupt> {
        let mut joined = None;
        for answer in answers {
            let mut reader = Reader::new("copies", answer);
            let (staged_script, view) = (reader.bytes()?, View::unpack(reader.unread())?);
            let state = joined.get_or_insert_with(|| KeyspaceState::of(&view));
            let revision = state.revision.max(view.revision);
            (state.revision, state.in_link) = (revision, true);
            state.dialect = Some(dialect);
            for (db, item) in view.items() {
                let place = state.place(item.key());
                state.database(db).upsert(place, revision, |_| Some(item.clone()));
            }
            if !staged_script.is_empty() {
                state.keep_script(staged_script);
            }
        }
        Ok(joined.map(Self))
    }

    /// Takes each call of the batch, in order. Only those across shards have effects, or an error.
    pub(super) fn run<'a>(&mut self, call: &Call<'a>, is_loading: bool) -> Result<KeyEffects<'a>, CmdError> {
        if let Some(dialect) = Dialect::announced_by(&call.args) {
            self.0.dialect = Some(dialect);
        }
        if !call.runs_on_copies {
            return Ok(Vec::new());
        }
        let state = &mut self.0;
        state.open_account();
        take(&mut state.garbage);
        let mut run = |args: &[&[u8]]| {
            // If it fails, its shard reports that.
            _ = state.run_link_command(&mut LinkPosition { offset: 0, db: call.db }, args, is_loading);
        };
        if is_move(call) && call.keys.len() == 1 {
            // Nothing needs the destination any more, so its copy may be outdated.
            run(&[b"DEL", call.args[2]]);
        }
        match call.width() {
            _ if call.target == Target::Across && is_move(call) => return self.run_move(call),
            _ if call.target == Target::Across => return self.run_across(call),
            Some(width) => {
                let needed = BTreeSet::from_iter(&call.keys);
                let groups = call.args[1..].chunks(width).filter(|group| needed.contains(&group[0]));
                run(&Vec::from_iter(call.args[..1].iter().chain(groups.flatten()).copied()));
            }
            None => run(&call.args),
        }
        Ok(Vec::new())
    }

    fn reply_to(&mut self, call: &Call<'_>) -> Result<Bytes, CmdError> {
        let (command, at) = call.row.filter(|_| call.db < self.0.databases()).ok_or(CmdError::DB_RANGE)?;
        let (state, mut out) = (&mut self.0, ReplyBuf::new(Proto::Resp2));
        // This confines a script to the keys that it declares.
        (state.layout, state.account.gathers) = (Layout::EMPTY, true);
        let done = state.run_handler(call.db, command, &mut Args::new(&call.args, at), None, &mut out, Blocking::Never);
        (state.layout, state.account.gathers, state.wait) = (Layout::default(), false, None);
        done.map(|()| out.take())
    }

    fn run_move<'a>(&mut self, call: &Call<'a>) -> Result<KeyEffects<'a>, CmdError> {
        let reply = self.reply_to(call)?;
        // A null has no second line.
        let element = reply.splitn(2, |byte| *byte == b'\n').nth(1).and_then(|rest| rest.strip_suffix(b"\r\n"));
        let Some(element) = element else { return Ok(Vec::new()) };
        let (pops_left, pushes_left) = match call.args[..] {
            [_, _, _, from, to, ..] => (is(from, "left"), is(to, "left")),
            _ => (false, true),
        };
        let pop: &[&[u8]] = &[if pops_left { b"LPOP" } else { b"RPOP" }, call.args[1]];
        let push: &[&[u8]] = &[if pushes_left { b"LPUSH" } else { b"RPUSH" }, call.args[2], element];
        let [pop, push] = [pop, push].map(|args| self.recorded(call.db, |cx| cx.record(args)));
        Ok(vec![(call.args[1], pop?), (call.args[2], push?)])
    }

    fn run_across<'a>(&mut self, call: &Call<'a>) -> Result<KeyEffects<'a>, CmdError> {
        let revision = |view: &View, db: u16, key| view.dbs[usize::from(db)].get(view.place(key)).map(Item::revision);
        let mut before = Vec::new();
        for key in BTreeSet::from_iter(call.keys.iter().copied()) {
            before.extend((0..self.0.databases()).map(|db| (db, key, revision(&self.0, db, key))));
        }
        // Other errors of a script have occurred on the source too.
        let error = CmdError::of_reply(&self.reply_to(call)?).filter(|error| error.text().starts_with("CROSSSLOT"));
        error.map_or(Ok(()), Err)?;
        before.retain(|(db, key, former)| revision(&self.0, *db, key) != *former);
        before.into_iter().map(|(db, key, _)| Ok((key, self.recorded(db, |cx| record_key(cx, key))?))).collect()
    }

    fn recorded(&mut self, db: u16, record: impl FnOnce(&mut WriteCx<'_>)) -> Result<Vec<u8>, CmdError> {
        let now_ms = self.0.now_ms;
        self.0.effects.recorder = Recorder::new(true);
        record(&mut WriteCx::new(&mut self.0, now_ms, db));
        take(&mut self.0.effects.recorder).into_commands().ok_or(CmdError::TOO_MUCH_MEMORY)
    }
}
