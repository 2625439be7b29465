//! Changes a visible key to match its cells. Clients and the change log see this like the commands that would do the same.
//!
//! Additions precede removals, so that a key does not vanish in between. No limit applies, so nothing here can fail.

use crate::base::error::CmdError;
use crate::base::level;
use crate::base::number::format_double;
use crate::commands::record::{record_expiry, record_fields, record_key};
use crate::cx::{Ttl, WriteCx};
use crate::effects::{Event, event};
use crate::item::NEVER;
use crate::state::sites::shadow::Difference;
use crate::types::cells::{Cells, Kind, score_of};
use crate::types::hash::{Entry, Hash, HashLimits};
use crate::types::list::{List, ListLimits, ListRef};
use crate::types::set::{Set, SetLimits};
use crate::types::stream::commands::merge::{self, FormerGroups};
use crate::types::string::{LONG, StringValue};
use crate::types::value::Variant;
use crate::types::zset::{ZSet, ZSetLimits};

pub(super) fn show_removal(cx: &mut WriteCx<'_>, key: &[u8]) {
    if cx.remove(key) {
        cx.record(&[b"DEL", key]);
    }
}

pub(super) fn show_expiry(cx: &mut WriteCx<'_>, key: &[u8], expiry: u64) {
    if cx.get(key).is_some_and(|item| item.head().expire_at != expiry) {
        _ = if expiry == NEVER { cx.persist(key) } else { cx.expire(key, expiry) };
        record_expiry(cx, key);
    }
}

/// Applies differences to a key that is missing or has this type. `announces`: they cause events.
pub(super) fn show(cx: &mut WriteCx<'_>, key: &[u8], kind: Kind, differences: &[&Difference], announces: bool) {
    let event = |class, name| if announces { Event::new(class, name) } else { Event::NONE };
    let (added, removed): (Vec<&Difference>, Vec<&Difference>) =
        differences.iter().partition(|one| one.value.is_some());
    let done = match kind {
        _ if differences.is_empty() => Ok(()),
        Kind::Stream => unreachable!("invariant: a stream needs its cells"),
        Kind::List => show_list(cx, key, &added, &removed),
        Kind::Hash => {
            let limits = HashLimits::new(cx.group());
            let (now_ms, old) = (cx.now_ms(), cx.collection::<Hash>(key).ok().flatten());
            let has_expired = |one: &&Difference| old.is_some_and(|hash| hash.get(&one.name, now_ms).is_none());
            let is_expiry = cx.group().level >= level::SITES_V2 && removed.iter().all(has_expired);
            let removal = if is_expiry { Event::ELEMENTS_EXPIRED.name } else { "hdel" };
            let events = [event(event::HASH, "hset"), event(event::HASH, removal)];
            let done = edit_each(cx, key, events, [&added, &removed], |hash: &mut Hash, one| match &one.value {
                Some(value) => _ = hash.insert(Entry { name: &one.name, value, end: one.end }, &limits),
                None => _ = hash.remove(&one.name),
            });
            if cx.is_recording() {
                record_fields(cx, key, differences.iter().map(|one| one.name.as_slice()), true);
            }
            done
        }
        Kind::Set => {
            let limits = SetLimits::new(cx.group());
            record_each(cx, b"SADD", key, &added, |_| None);
            record_each(cx, b"SREM", key, &removed, |_| None);
            let events = [event(event::SET, "sadd"), event(event::SET, "srem")];
            edit_each(cx, key, events, [&added, &removed], |set: &mut Set, one| match one.value {
                Some(_) => _ = set.add(&one.name, &limits),
                None => _ = set.remove(&one.name),
            })
        }
        Kind::ZSet => {
            let limits = ZSetLimits::new(cx.group());
            record_each(cx, b"ZADD", key, &added, |one| Some(format_double(score_of(bytes_of(one)))));
            record_each(cx, b"ZREM", key, &removed, |_| None);
            let events = [event(event::ZSET, "zadd"), event(event::ZSET, "zrem")];
            edit_each(cx, key, events, [&added, &removed], |set: &mut ZSet, one| match &one.value {
                Some(score) => _ = set.insert(&one.name, score_of(score), &limits),
                None => _ = set.remove(&one.name),
            })
        }
        Kind::String | Kind::Expiry | Kind::FieldExpiry => {
            let (bytes, event) = (bytes_of(differences[0]), event(event::STRING, "set"));
            if bytes.len() > LONG {
                cx.set_value(key, StringValue::sparse(bytes, cx.group().revision), Ttl::Keep, event);
            } else {
                cx.set_string(key, bytes, Ttl::Keep, event);
            }
            if cx.is_recording() {
                record_key(cx, key);
            }
            Ok(())
        }
    };
    done.expect("invariant: the key has the type of its cells");
}

/// Like [`show`] for a stream, after its cells have changed.
pub(super) fn show_stream(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    cells: &Cells,
    entries: &[Difference],
    former: &FormerGroups,
) {
    let is_recorded = merge::show_stream(cx, key, cells, entries, former);
    if !is_recorded.expect("invariant: the key has the type of its cells") && cx.is_recording() {
        record_key(cx, key);
    }
}

fn bytes_of(difference: &Difference) -> &[u8] {
    difference.value.as_deref().unwrap_or_default()
}

/// Applies the additions and then the removals, each with one event.
fn edit_each<T: Variant>(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    events: [Event; 2],
    groups: [&[&Difference]; 2],
    apply: impl Fn(&mut T, &Difference),
) -> Result<(), CmdError> {
    for (event, group) in events.into_iter().zip(groups).filter(|(_, group)| !group.is_empty()) {
        cx.edit_or_create(key, event, |value: &mut T| group.iter().for_each(|one| apply(value, one)))?;
    }
    Ok(())
}

/// Adds a command with these members to the change log. `score` returns what precedes a member.
fn record_each(
    cx: &mut WriteCx<'_>,
    command: &[u8],
    key: &[u8],
    members: &[&Difference],
    score: fn(&Difference) -> Option<String>,
) {
    if cx.is_recording() && !members.is_empty() {
        let scores: Vec<_> = members.iter().map(|one| score(one)).collect();
        let mut line = vec![command, key];
        for (score, member) in scores.iter().zip(members) {
            line.extend(score.as_ref().map(String::as_bytes));
            line.push(&member.name);
        }
        cx.record(&line);
    }
}

/// A change of one list element at an index.
#[derive(Clone, Copy)]
enum ListChange<'a> {
    Replace(&'a [u8]),
    Insert(&'a [u8]),
    Remove,
}

/// Orders the changes so that those of pushes and pops happen at the ends, where the change log has a command for them.
fn show_list(cx: &mut WriteCx<'_>, key: &[u8], added: &[&Difference], removed: &[&Difference]) -> Result<(), CmdError> {
    let (replaced, inserted): (Vec<&Difference>, Vec<&Difference>) = added.iter().partition(|one| one.exists);
    let (mut len, limits) = (cx.collection::<List>(key)?.map_or(0, ListRef::len), ListLimits::new(cx.group()));
    let mut changes: Vec<_> = replaced.iter().map(|one| (one.index, ListChange::Replace(bytes_of(one)))).collect();
    let front = inserted.partition_point(|one| one.index == 0 && len > 0);
    changes.extend(inserted[..front].iter().rev().map(|one| (0, ListChange::Insert(bytes_of(one)))));
    let rest = inserted.iter().enumerate().skip(front);
    changes.extend(rest.map(|(earlier, one)| (one.index + earlier, ListChange::Insert(bytes_of(one)))));
    let index_now = |one: &&Difference| one.index + inserted.partition_point(|new| new.name < one.name);
    let indexes: Vec<usize> = removed.iter().map(index_now).collect();
    let front = indexes.iter().enumerate().take_while(|(nth, index)| nth == *index).count();
    changes.extend(std::iter::repeat_n((0, ListChange::Remove), front));
    changes.extend(indexes[front..].iter().rev().map(|index| (index - front, ListChange::Remove)));

    let mut is_recorded = true;
    for (index, change) in changes {
        let (name, element) = match change {
            ListChange::Replace(element) => ("lset", Some(element)),
            ListChange::Insert(element) if index == len => ("rpush", Some(element)),
            ListChange::Insert(element) => (if index == 0 { "lpush" } else { "linsert" }, Some(element)),
            ListChange::Remove if index == 0 => ("lpop", None),
            ListChange::Remove => (if index + 1 == len { "rpop" } else { "lrem" }, None),
        };
        len = cx.edit_or_create(key, Event::new(event::LIST, name), |list: &mut List| {
            match change {
                ListChange::Replace(element) => list.set(index, element, limits),
                ListChange::Insert(element) => list.insert(index, element, limits),
                ListChange::Remove => _ = list.take(index..index + 1, limits),
            }
            list.len()
        })?;
        is_recorded &= !matches!(name, "linsert" | "lrem");
        if is_recorded && cx.is_recording() {
            let (command, index) = (name.to_ascii_uppercase(), (name == "lset").then(|| index.to_string()));
            let line = [Some(command.as_bytes()), Some(key), index.as_ref().map(String::as_bytes), element];
            cx.record(&line.into_iter().flatten().collect::<Vec<_>>());
        }
    }
    if !is_recorded && cx.is_recording() {
        record_key(cx, key);
    }
    Ok(())
}
