//! The commands that set, merge and delete values of any type.

use std::collections::{BTreeMap, BTreeSet};

use quorate_json::{Canonical, Document, Edit, Kind, Node, Path, Precision, Rules, Text};

use super::access::{
    Allowance, Checked, Done, HasRules, MATCH_BYTES, NO_KEY, check, check_size, commit, json_of, key_and_path, value,
};
use super::record::{record_result, records_results};
use crate::base::args::{Args, is};
use crate::base::dialect::Dialect;
use crate::base::error::CmdError;
use crate::base::reply::ReplyBuf;
use crate::commands::record::record_key;
use crate::commands::show::Changes;
use crate::cx::{Ttl, WriteCx};
use crate::effects::{Event, event};
use crate::types::json::Json;
use crate::types::json::value::bytes_after;
use crate::types::string::LONG;
use crate::types::traits::Collection;

const NO_ROOT: CmdError = CmdError::fixed("ERR new objects must be created at the root");
const PRECISIONS: [(&str, Precision); 4] =
    [("fp16", Precision::F16), ("bf16", Precision::BF16), ("fp32", Precision::F32), ("fp64", Precision::F64)];

/// What a path must name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Any,
    New,
    Existing,
}

/// The edits that set a path; none if it cannot be set.
fn plan<'v>(document: &Document<'_>, path: &Path, value: &'v Canonical, condition: Condition) -> Done<Vec<Edit<'v>>> {
    let nodes = if condition == Condition::New { Vec::new() } else { document.select(path)? };
    if nodes.is_empty() && condition != Condition::Existing {
        return Ok(document.create(path, value)?);
    }
    nodes.into_iter().map(|node| Ok(document.replace(node, value)?)).collect()
}

/// Sets a whole document, which keeps its TTL.
fn set_root(cx: &mut WriteCx<'_>, key: &[u8], value: Canonical, event: &'static str, out: &mut ReplyBuf) -> Done {
    check_size(cx, value.text.len())?;
    cx.reserve(value.text.len())?;
    cx.set_value(key, Json::of(value.text, cx.group().revision), Ttl::Keep, Event::new(event::MODULE, event));
    out.ok();
    Ok(())
}

/// Makes the edits that `plan` returns for a document that exists. Returns whether there were any.
fn change<'v>(
    cx: &mut WriteCx<'_>,
    args: &Args<'_>,
    out: &mut ReplyBuf,
    event: &'static str,
    path: &Path,
    plan: impl FnOnce(&Document<'_>) -> Done<Vec<Edit<'v>>>,
) -> Done<bool> {
    let key = args.all()[1];
    let bytes = json_of(cx.get(key))?.ok_or(NO_KEY)?.bytes();
    Allowance::for_write(cx, bytes, args, out, |allowance, cx, out| {
        let json = json_of(cx.get(key))?.ok_or(NO_KEY)?;
        let edits = allowance.look(json, out, |document, _| plan(document))?;
        if edits.is_empty() {
            return Ok(false);
        }

        let edits = check(cx, bytes, edits, out)?;
        commit(cx, key, event, &[edits])?;
        if !path.is_portable() {
            record_result(cx, key, path, out)?;
        }
        Ok(true)
    })
}

pub(super) fn set(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let ((key, path), text) = (key_and_path(cx, args)?, args.next()?);
    let (mut condition, mut precision) = (Condition::Any, None);
    while let Some(option) = args.optional() {
        match condition {
            Condition::Any if is(option, "nx") => condition = Condition::New,
            Condition::Any if is(option, "xx") => condition = Condition::Existing,
            _ if is(option, "fpha") => {
                let name = args.optional().ok_or_else(|| CmdError::arity("json.set"))?;
                let found = PRECISIONS.iter().find(|(known, _)| is(name, known));
                precision = Some(found.ok_or(CmdError::fixed("ERR invalid FPHA type"))?.1);
            }
            _ => return Err(CmdError::SYNTAX),
        }
    }

    let (exists, value) = (json_of(cx.get(key))?.is_some(), value(text, precision, out)?);
    let is_set = match (exists, condition) {
        (true, _) if !path.is_root() => {
            change(cx, args, out, "json.set", &path, |document| plan(document, &path, &value, condition))?
        }
        (false, Condition::Existing) | (true, Condition::New) => false,
        _ if path.is_root() => return set_root(cx, key, value, "json.set", out),
        _ => return Err(NO_ROOT),
    };
    if is_set {
        out.ok()
    } else {
        out.null()
    }
    Ok(())
}

/// As in Redis, the documents before the command decide whether a path is replaced, added or left out.
pub(super) fn mset(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (triples, []) = args.rest().as_chunks::<3>() else { return Err(CmdError::arity("json.mset")) };
    let (mut drafts, mut writes) = (BTreeMap::new(), Vec::new());
    for &[key, path, text] in triples {
        let (json, is_root) = (json_of(cx.get(key))?, Path::parse_with(path, cx.rules())?.is_root());
        if json.is_none() && !is_root {
            return Err(NO_ROOT);
        }
        drafts.entry(key).or_insert_with(|| (json.map(Json::copy).unwrap_or_default(), 0)).1 += 1;
        writes.push((key, path, value(text, None, out)?));
    }

    let bytes = drafts.values().map(|(draft, _)| draft.as_ref().bytes()).sum();
    Allowance::for_write(cx, bytes, args, out, |allowance, cx, out| set_all(cx, allowance, drafts, &writes, out))
}

/// Plans and makes the writes of JSON.MSET, each with its key, path and value. `drafts` has a copy of each document,
/// and the number of its writes.
fn set_all<'k>(
    cx: &mut WriteCx<'_>,
    allowance: &mut Allowance,
    mut drafts: BTreeMap<&'k [u8], (Json, usize)>,
    writes: &[(&'k [u8], &[u8], Canonical)],
    out: &mut ReplyBuf,
) -> Done {
    let (mut planned, mut growth) = (Vec::new(), 0);
    let is_revised = cx.rules() != Rules::Original;
    let mut is_portable = true;
    let mut matches = 0;
    for (key, path, value) in writes {
        // A parsed path is far larger than its text, so only one is kept.
        let path = &Path::parse_with(path, cx.rules())?;
        is_portable &= path.is_portable();
        let before = |document: &Document<'_>, _: &mut ReplyBuf| {
            let edits = plan(document, path, value, Condition::Any)?;
            Ok(edits.first().map(|edit| if edit.range.is_empty() { Condition::New } else { Condition::Existing }))
        };
        let condition =
            json_of(cx.get(key))?.map_or(Ok(Some(Condition::Existing)), |json| allowance.look(json, out, before))?;
        let Some((condition, (draft, uses))) = condition.zip(drafts.get_mut(key)) else { continue };

        let bytes = draft.as_ref().bytes();
        // An edit copies a flat document, but scans the pages that it rewrites.
        let edit_work = if is_revised && bytes > LONG { LONG } else { bytes.min(LONG) / 8 };
        let edits = allowance.look(draft.as_ref(), out, |document, _| {
            document.spend(edit_work)?;
            plan(document, path, value, condition)
        })?;
        matches += edits.len();
        if is_revised && matches * MATCH_BYTES > cx.memory_left() {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }

        let edits = check(cx, bytes, edits, out)?;
        // `check` sees only one write. No write is committed yet, so the room must cover the growth of all writes so
        // far. A write that shrinks its document offsets nothing, unlike a round of `Update::run_rounds`.
        growth += bytes_after(bytes, &edits.0).saturating_sub(bytes);
        cx.reserve_room(growth as u64)?;
        if *uses > 1 {
            draft.apply(&edits.0, 0);
        }
        planned.push((key, [edits]));
    }

    drop(drafts);
    planned.iter().try_for_each(|(key, edits)| commit(cx, key, "json.mset", edits))?;
    if !is_portable {
        for key in BTreeSet::from_iter(planned.iter().map(|(key, _)| key)) {
            record_result(cx, key, &Path::parse(b"$")?, out)?;
        }
    }
    out.ok();
    Ok(())
}

pub(super) fn merge(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let ((key, path), text) = (key_and_path(cx, args)?, args.next()?);
    args.end()?;
    let (exists, patch) = (json_of(cx.get(key))?.is_some(), value(text, None, out)?);
    if !exists {
        return if path.is_root() { set_root(cx, key, patch, "json.merge", out) } else { Err(NO_ROOT) };
    }

    let is_merged = change(cx, args, out, "json.merge", &path, |document| match document.select(&path)? {
        nodes if nodes.is_empty() => Ok(document.create(&path, &patch)?),
        nodes => Ok(document.merge_all(nodes, &patch)?),
    })?;
    if is_merged {
        out.ok()
    } else {
        out.null()
    }
    Ok(())
}

/// As in Redis 8, the key goes with the last child of its root, and further arguments are ignored.
pub(super) fn del(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (key, path) = key_and_path(cx, args)?;
    if cx.rules() == Rules::Original {
        args.end()?;
    }

    let mut count = 0;
    let mut is_emptied = false;
    match json_of(cx.get(key))?.map(|json| json.bytes()) {
        None => {}
        Some(_) if path.is_root() => count = 1,
        Some(bytes) => {
            change(cx, args, out, "json.del", &path, |document| {
                let mut edits = Vec::new();
                count = document.remove(document.select(&path)?, &mut edits)?;
                is_emptied = edits.pop_if(|edit| edit.range == (1..bytes - 1)).is_some();
                Ok(edits)
            })?;

            if is_emptied && cx.dialect() == Some(Dialect::Redis7) {
                commit(cx, key, "json.del", &[Checked(vec![Edit::new(1..bytes - 1, &[])])])?;
                out.len(count);
                return record_result(cx, key, &Path::parse(b"$")?, out);
            }
        }
    }

    if is_emptied || path.is_root() {
        cx.remove_with(key, Event::new(event::MODULE, "json.del"));
    }

    // Redis Stack and Valkey would keep an emptied document, and feature level 6 rejects further arguments.
    if count > 0 && records_results(cx) {
        if is_emptied {
            cx.record(&[b"JSON.DEL", key]);
        } else if path.is_portable() && !args.is_empty() {
            cx.record(&args.all()[..3]);
        }
    }
    out.len(count);
    Ok(())
}

pub(super) fn clear(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let ((_, path), mut count) = (key_and_path(cx, args)?, 0);
    args.end().map_err(|_| CmdError::arity("json.clear"))?;

    change(cx, args, out, "json.clear", &path, |document| {
        let cleared = |node: Node| -> Done<Option<Edit<'static>>> {
            let is_set = document.has_children(node) || document.number(node)?.is_some_and(|one| one.to_float() != 0.0);
            let empty: &[u8] = match document.kind(node) {
                Kind::Array => b"[]",
                Kind::Object => b"{}",
                _ => b"0",
            };
            Ok(is_set.then_some(Edit::new(document.range(node)?, empty)))
        };
        let mut edits =
            document.select(&path)?.into_iter().filter_map(|node| cleared(node).transpose()).collect::<Done<_>>()?;
        Edit::settle(&mut edits);
        count = edits.len();
        Ok(edits)
    })?;
    out.len(count);
    Ok(())
}

/// Shows another site's document.
pub(crate) fn show(cx: &mut WriteCx<'_>, changes: &Changes<'_>) -> Done {
    for only in &changes.added {
        let json = Json::of(only.bytes().to_vec(), cx.group().revision);
        cx.set_value(changes.key, json, Ttl::Keep, changes.event(event::MODULE, "json.set"));
    }
    if cx.is_recording() {
        record_key(cx, changes.key);
    }
    Ok(())
}
