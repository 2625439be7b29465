//! The commands that change each match of one type: numbers, booleans, strings and arrays.

use std::cell::Cell;

use quorate_json::{Canonical, Document, Edit, Kind, Node, Number, Path, Rules, Text, unquote};

use super::access::{
    Allowance, Done, HasRules, INCREMENT, MATCH_BYTES, NO_KEY, check, commit, expected, index, json_of, key_and_path,
    no_path_to, operand, value,
};
use super::arithmetic::{Exactness, Operator, is_wide};
use super::read::reply_number;
use super::record::record_result;
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::reply::{Proto, ReplyBuf};
use crate::cx::WriteCx;
use crate::types::json::Json;
use crate::types::json::value::bytes_after;
use crate::types::traits::Collection;

/// The work of a further round.
const ROUND_WORK: usize = 20_000;

/// The result for one match.
#[derive(Clone)]
enum Outcome {
    Len(usize),
    Text(Option<Vec<u8>>),
}

/// Adds the edits for one match.
type Operation<'o, 'v> = dyn Fn(&Document<'_>, Node, &mut Vec<Edit<'v>>) -> Done<Outcome> + 'o;

/// A change of all matches of one type.
struct Update<'p> {
    event: &'static str,
    path: &'p Path,
    kind: Kind,
}

impl Update<'_> {
    /// Returns `None` for each match of another type. One that repeats is changed again in a further round, on a draft.
    fn run(
        &self,
        cx: &mut WriteCx<'_>,
        args: &Args<'_>,
        out: &mut ReplyBuf,
        operation: &Operation<'_, '_>,
    ) -> Done<Vec<Option<Outcome>>> {
        let key = args.all()[1];
        let bytes = json_of(cx.get(key))?.ok_or(NO_KEY)?.bytes();
        Allowance::for_write(cx, bytes, args, out, |allowance, cx, out| {
            self.run_rounds(cx, allowance, key, out, operation)
        })
    }

    fn run_rounds(
        &self,
        cx: &mut WriteCx<'_>,
        allowance: &mut Allowance,
        key: &[u8],
        out: &mut ReplyBuf,
        operation: &Operation<'_, '_>,
    ) -> Done<Vec<Option<Outcome>>> {
        let json = json_of(cx.get(key))?.ok_or(NO_KEY)?;
        let before = json.bytes();
        let nodes = allowance.look(json, out, |document, _| Ok(document.select(self.path)?))?;
        if nodes.len() * MATCH_BYTES > cx.memory_left() {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }
        let (mut outcomes, mut waiting) = (vec![None; nodes.len()], Vec::from_iter(nodes.into_iter().zip(0..)));
        waiting.sort_unstable();

        let (mut rounds, mut draft) = (Vec::new(), None::<Json>);
        while !waiting.is_empty() {
            let json = draft.as_ref().map(Json::as_ref).or(json_of(cx.get(key))?).ok_or(NO_KEY)?;
            let (bytes, mut edits) = (json.bytes(), Vec::new());
            allowance.look(json, out, |document, _| {
                for same in std::mem::take(&mut waiting).chunk_by(|one, other| one.0 == other.0) {
                    let (node, nth): (Node, usize) = same[0];
                    if document.kind(node) == self.kind {
                        outcomes[nth] = Some(operation(document, node, &mut edits)?);
                        waiting.extend(&same[1..]);
                    }
                }
                Ok(document.spend(waiting.len() * (1 + edits.len()) + rounds.len().min(1) * ROUND_WORK)?)
            })?;

            draft = (!waiting.is_empty()).then(|| Json::copy(json));
            let edits = check(cx, bytes, edits, out)?;
            // `check` sees only one round. No round is committed yet, so the room must cover the net growth since the
            // first.
            cx.reserve_room(bytes_after(bytes, &edits.0).saturating_sub(before) as u64)?;
            draft.iter_mut().for_each(|draft| draft.apply(&edits.0, 0));
            waiting.retain_mut(|(node, _)| Edit::moved(&edits.0, *node).map(|moved| *node = moved).is_some());
            rounds.push(edits);
        }

        let texts = outcomes.iter().map(|one| if let Some(Outcome::Text(Some(text))) = one { text.len() } else { 0 });
        cx.reserve_strings(outcomes.len(), texts.sum())?;

        // For Redis, a pop from an empty array is a write only with a legacy path.
        let empty_pop_writes = self.path.is_legacy || cx.rules() == Rules::Original;
        let is_write = |outcome: &Outcome| empty_pop_writes || !matches!(outcome, Outcome::Text(None));
        if outcomes.iter().flatten().any(is_write) {
            commit(cx, key, self.event, &rounds)?;
            if !self.path.is_portable() {
                record_result(cx, key, self.path, out)?;
            }
        }
        Ok(outcomes)
    }

    /// A legacy path reports its last match.
    fn reply(&self, outcomes: Vec<Option<Outcome>>, out: &mut ReplyBuf) -> Done {
        let put = |outcome, out: &mut ReplyBuf| match outcome {
            Some(Outcome::Len(len)) => out.len(len),
            Some(Outcome::Text(Some(text))) => out.bulk(&text),
            _ => out.null(),
        };
        if !self.path.is_legacy {
            out.array(outcomes.len());
            outcomes.into_iter().for_each(|outcome| put(outcome, out));
            return Ok(());
        }

        let found = outcomes.into_iter().flatten().next_back();
        found.map(|outcome| put(Some(outcome), out)).ok_or_else(|| {
            no_path_to(match self.kind {
                Kind::Number => "does not contains a number",
                Kind::Boolean => "not a bool",
                Kind::String => "not a string",
                _ => "not an array",
            })
        })
    }
}

fn calculate(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    event: &'static str,
    operator: Operator,
) -> Done {
    let (key, path) = key_and_path(cx, args)?;
    let as_number = |by: Canonical| Number::of(&by.text).map(|_| by.text).ok_or(CmdError::fixed("bad input number"));
    let by = operand(args.next()?, out).and_then(as_number);
    let exactness = Exactness::of(cx);
    let has_wide_integer = Cell::new(false);

    let update = Update { event, path: &path, kind: Kind::Number };
    let outcomes = update.run(cx, args, out, &|document, node, edits| {
        let old = document.scalar(node)?;
        let by = by.as_deref().map_err(CmdError::clone)?;
        let new = operator.apply(node, old, by, exactness)?;
        if [old, by, &new].into_iter().any(is_wide) {
            has_wide_integer.set(true);
        }

        edits.push(Edit::new(document.range(node)?, new.clone()));
        Ok(Outcome::Text(Some(new)))
    })?;

    // With any other path, the update has recorded its result already.
    if has_wide_integer.get() && path.is_portable() {
        record_result(cx, key, &path, out)?;
    }

    let texts = outcomes.iter().map(|one| if let Some(Outcome::Text(Some(text))) = one { &text[..] } else { b"null" });
    match out.proto() {
        Proto::Resp2 if path.is_legacy => return update.reply(outcomes, out),
        Proto::Resp2 => out.bulk(&[b"[", &Vec::from_iter(texts).join(&b',')[..], b"]"].concat()),
        Proto::Resp3 => {
            out.array(outcomes.len());
            texts.for_each(|text| reply_number(Number::of(text), out));
        }
    }
    Ok(())
}

pub(super) fn numincrby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    calculate(cx, args, out, INCREMENT, Operator::Add)
}

pub(super) fn nummultby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    calculate(cx, args, out, "json.nummultby", Operator::Multiply)
}

pub(super) fn numpowby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    calculate(cx, args, out, "json.numpowby", Operator::Power)
}

pub(super) fn toggle(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let update = Update { event: "json.toggle", path: &key_and_path(cx, args)?.1, kind: Kind::Boolean };
    let outcomes = update.run(cx, args, out, &|document, node, edits| {
        let new = document.scalar(node)? != b"true";
        edits.push(Edit::new(document.range(node)?, new.to_string().into_bytes()));
        Ok(if update.path.is_legacy { Outcome::Text(Some(new.to_string().into())) } else { Outcome::Len(new.into()) })
    })?;
    update.reply(outcomes, out)
}

pub(super) fn strappend(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (path, text) = if let [_, path, text, ..] = *args.rest() { (path, text) } else { (&b"."[..], args.rest()[1]) };
    let added = operand(text, out).map(|added| (unquote(&added.text).len(), added.text));

    let update = Update { event: "json.strappend", path: &Path::parse_with(path, cx.rules())?, kind: Kind::String };
    let outcomes = update.run(cx, args, out, &|document, node, edits| {
        let (len, text) = added.as_ref().map_err(CmdError::clone)?;
        let end = document.range(node)?.end;
        edits.push(Edit::new(end - 1..end, text.strip_prefix(b"\"").ok_or_else(|| expected("string"))?));
        Ok(Outcome::Len(unquote(document.scalar(node)?).len() + len))
    })?;
    update.reply(outcomes, out)
}

/// Inserts the remaining arguments.
fn insert(
    cx: &mut WriteCx<'_>,
    args: &Args<'_>,
    out: &mut ReplyBuf,
    update: &Update<'_>,
    at: Option<i64>,
) -> Done<Vec<Option<Outcome>>> {
    let values = Canonical::joined(&args.rest().iter().map(|text| value(text, None, out)).collect::<Done<Vec<_>>>()?);
    update.run(cx, args, out, &|document, node, edits| {
        Ok(Outcome::Len(document.insert(node, at, &values, edits)? + args.remaining()))
    })
}

pub(super) fn arrappend(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let update = Update { event: "json.arrappend", path: &key_and_path(cx, args)?.1, kind: Kind::Array };
    update.reply(insert(cx, args, out, &update, None)?, out)
}

pub(super) fn arrinsert(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let update = Update { event: "json.arrinsert", path: &key_and_path(cx, args)?.1, kind: Kind::Array };
    let at = index(args.next()?)?;
    update.reply(insert(cx, args, out, &update, Some(at))?, out)
}

/// The nearest position in an array that is not empty.
fn clamped(index: i64, len: usize) -> usize {
    if index < 0 { len.saturating_add_signed(index as isize) } else { (index as usize).min(len.saturating_sub(1)) }
}

pub(super) fn arrpop(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let update = Update { event: "json.arrpop", path: &key_and_path(cx, args)?.1, kind: Kind::Array };
    let at = args.optional().and_then(|at| index(at).ok()).unwrap_or(-1);

    let outcomes = update.run(cx, args, out, &|document, node, edits| {
        let Some(element) = document.child(node, clamped(at, document.measure(node)?.0))? else {
            return Ok(Outcome::Text(None));
        };
        let mut text = Vec::new();
        document.put(element, &mut text)?;
        document.remove(vec![element], edits)?;
        Ok(Outcome::Text(Some(text)))
    })?;
    update.reply(outcomes, out)
}

pub(super) fn arrtrim(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let update = Update { event: "json.arrtrim", path: &key_and_path(cx, args)?.1, kind: Kind::Array };
    let (start, stop) = (index(args.next()?)?, index(args.next()?)?);

    let outcomes = update.run(cx, args, out, &|document, node, edits| {
        let len = document.measure(node)?.0;
        let kept = if len == 0 || start >= len as i64 { 0..0 } else { clamped(start, len)..clamped(stop, len) + 1 };
        document.trim(node, kept.clone(), edits)?;
        Ok(Outcome::Len(kept.len()))
    })?;
    update.reply(outcomes, out)
}
