//! Shows another site's writes to a list.

use crate::base::error::CmdError;
use crate::commands::record::record_key;
use crate::commands::show::Changes;
use crate::cx::WriteCx;
use crate::effects::{Event, event};
use crate::state::sites::shadow::Difference;
use crate::types::list::{List, ListLimits, ListRef};

/// A change of one list element at an index.
#[derive(Clone, Copy)]
enum ListChange<'a> {
    Replace(&'a [u8]),
    Insert(&'a [u8]),
    Remove,
}

/// Orders the changes so that those of pushes and pops happen at the ends, where the change log has a command for them.
pub(crate) fn show(cx: &mut WriteCx<'_>, changes: &Changes<'_>) -> Result<(), CmdError> {
    let Changes { key, ref added, ref removed, .. } = *changes;
    let (replaced, inserted): (Vec<&Difference>, Vec<&Difference>) = added.iter().partition(|one| one.exists);
    let (mut len, limits) = (cx.collection::<List>(key)?.map_or(0, ListRef::len), ListLimits::new(cx.group()));
    let mut changes: Vec<_> = replaced.iter().map(|one| (one.index, ListChange::Replace(one.bytes()))).collect();
    let front = inserted.partition_point(|one| one.index == 0 && len > 0);
    changes.extend(inserted[..front].iter().rev().map(|one| (0, ListChange::Insert(one.bytes()))));
    let rest = inserted.iter().enumerate().skip(front);
    changes.extend(rest.map(|(earlier, one)| (one.index + earlier, ListChange::Insert(one.bytes()))));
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
