//! The commands that read documents.

use std::collections::{BTreeMap, BTreeSet};

use quorate_json::{Document, Kind, Layout, Node, Number, Path, Text, quote, unquote};

use super::access::{
    Allowance, Done, HasRules, NO_KEY, NO_PATH, expected, index, json_of, key_and_path, look, no_path_to, operand,
};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::reply::{Proto, ReplyBuf};
use crate::cx::ReadCx;

/// Appends the first match for a legacy path, and otherwise an array of all.
fn put_matches(document: &Document<'_>, nodes: &[Node], is_legacy: bool, text: &mut Vec<u8>) -> Done {
    if is_legacy {
        return Ok(document.put(*nodes.first().ok_or(NO_PATH)?, text)?);
    }

    text.push(b'[');
    for (nth, node) in nodes.iter().enumerate() {
        text.extend((nth > 0).then_some(b','));
        document.put(*node, text)?;
    }
    text.push(b']');
    Ok(())
}

/// Replies with the same. A single match needs no copy.
fn reply_matches(document: &Document<'_>, path: &Path, out: &mut ReplyBuf) -> Done {
    let (nodes, mut text) = (document.select(path)?, Vec::new());
    if let [only] = nodes[..] {
        let (range, [open, close]): (_, [&[u8]; 2]) =
            (document.range(only)?, if path.is_legacy { [b"", b""] } else { [b"[", b"]"] });
        out.bulk_pieces(range.len() + 2 * open.len(), [open].into_iter().chain(document.pieces(range)).chain([close]));
        return Ok(());
    }
    put_matches(document, &nodes, path.is_legacy, &mut text).map(|()| out.bulk(&text))
}

pub(super) fn get(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (key, mut layout, mut paths) = (args.next()?, Layout::default(), Vec::new());
    // A parsed path is far larger than its text, so only one is kept.
    let (mut last, mut is_legacy) = (Path::parse(b".")?, true);
    while let Some(arg) = args.optional() {
        let mut value = || args.optional().ok_or_else(|| CmdError::arity("json.get"));
        match arg {
            _ if is(arg, "indent") => layout.indent = value()?,
            _ if is(arg, "newline") => layout.newline = value()?,
            _ if is(arg, "space") => layout.space = value()?,
            _ if is(arg, "noescape") => {}
            _ if is(arg, "format") => return Err(CmdError::fixed("ERR FORMAT argument is not supported")),
            _ => {
                last = Path::parse_with(arg, cx.rules())?;
                is_legacy &= last.is_legacy;
                paths.push(arg);
            }
        }
    }

    let Some(json) = json_of(cx.get(key))? else { return null_unless(None, out) };
    look(cx, json, args, out, |document, out| {
        let mut text = Vec::new();
        match &paths[..] {
            [] | [_] if layout == Layout::default() => return reply_matches(document, &last, out),
            [] | [_] => put_matches(document, &document.select(&last)?, is_legacy, &mut text)?,
            several => {
                let mut seen = BTreeSet::new();
                for name in several.iter().filter(|name| seen.insert(**name)) {
                    text.extend([if text.is_empty() { b"{" } else { b"," }, &quote(name)[..], b":"].concat());
                    put_matches(
                        document,
                        &document.select(&Path::parse_with(name, cx.rules())?)?,
                        is_legacy,
                        &mut text,
                    )?;
                }
                text.push(b'}');
            }
        }
        out.bulk(&if layout == Layout::default() { text } else { document.lay_out(&text, layout)? });
        Ok(())
    })
}

pub(super) fn mget(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (path, keys) = args.rest().split_last().ok_or(CmdError::SYNTAX)?;
    let (path, found) = (
        Path::parse_with(path, cx.rules()).ok(),
        Vec::from_iter(keys.iter().map(|key| json_of(cx.get(key)).ok().flatten())),
    );
    let sizes =
        BTreeMap::from_iter(keys.iter().zip(&found).filter_map(|(key, json)| Some((key, json.as_ref()?.bytes()))));
    let mut allowance = Allowance::new(cx, sizes.values().sum(), args);

    out.array(keys.len());
    for json in found {
        let reply = |(json, path)| allowance.look(json, out, |document, out| reply_matches(document, path, out));
        match json.zip(path.as_ref()).map_or(Err(NO_PATH), reply) {
            Err(error) if error == NO_PATH => out.null(),
            done => done?,
        }
    }
    Ok(())
}

fn null_unless(error: Option<CmdError>, out: &mut ReplyBuf) -> Done {
    out.null();
    error.map_or(Ok(()), Err)
}

/// The errors of a command that asks about each match. `None` stands for a null.
#[derive(Default)]
struct Question {
    /// For a missing key: with a JSONPath, and with a legacy path.
    no_key: [Option<CmdError>; 2],
    /// For a legacy path without a match.
    no_match: Option<CmdError>,
    /// The type that it needs, and its error if a legacy path finds another.
    needs: Option<(Kind, fn() -> CmdError)>,
}

impl Question {
    fn ask(self, cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, answer: &Answer<'_>) -> Done {
        let (key, path) = key_and_path(cx, args)?;
        let Some(json) = json_of(cx.get(key))? else {
            return null_unless(self.no_key[usize::from(path.is_legacy)].clone(), out);
        };

        look(cx, json, args, out, |document, out| {
            let mut nodes = document.select(&path)?;
            match path.is_legacy {
                true if nodes.is_empty() => return null_unless(self.no_match, out),
                true => nodes.truncate(1),
                false => out.array(nodes.len()),
            }
            nodes.into_iter().try_for_each(|node| match self.needs {
                Some((kind, error)) if kind != document.kind(node) => null_unless(path.is_legacy.then(error), out),
                _ => answer(document, node, out),
            })
        })
    }
}

type Answer<'a> = dyn Fn(&Document<'_>, Node, &mut ReplyBuf) -> Done + 'a;

pub(super) fn type_of(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    if out.proto() == Proto::Resp3 {
        out.array(1);
    }
    Question::default().ask(cx, args, out, &|document, node, out| {
        out.bulk(match document.kind(node) {
            Kind::Null => b"null",
            Kind::Boolean => b"boolean",
            Kind::Number if document.scalar(node)?.iter().any(|byte| b".e".contains(byte)) => b"number",
            Kind::Number => b"integer",
            Kind::String => b"string",
            Kind::Array => b"array",
            Kind::Object => b"object",
        });
        Ok(())
    })
}

fn reply_len(document: &Document<'_>, node: Node, out: &mut ReplyBuf) -> Done {
    out.len(if document.kind(node) == Kind::String {
        unquote(document.scalar(node)?).len()
    } else {
        document.measure(node)?.0
    });
    Ok(())
}

pub(super) fn strlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    Question {
        no_key: [Some(NO_KEY), None],
        no_match: Some(NO_PATH),
        needs: Some((Kind::String, || expected("string"))),
    }
    .ask(cx, args, out, &reply_len)
}

pub(super) fn arrlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    Question {
        no_key: [Some(NO_KEY), None],
        no_match: Some(NO_PATH),
        needs: Some((Kind::Array, || no_path_to("not an array"))),
    }
    .ask(cx, args, out, &reply_len)
}

const NO_OBJECT: CmdError = CmdError::fixed("ERR Path does not exist or not an object");

pub(super) fn objlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    Question { no_key: [Some(NO_OBJECT), None], no_match: None, needs: Some((Kind::Object, || expected("object"))) }
        .ask(cx, args, out, &reply_len)
}

pub(super) fn objkeys(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let question = Question { no_key: [Some(NO_KEY), None], no_match: None, needs: Some((Kind::Object, || NO_OBJECT)) };
    question.ask(cx, args, out, &|document, node, out| {
        out.array(document.measure(node)?.0);
        Ok(document
            .children(node, 0)
            .try_for_each(|member| member.map(|one| out.bulk(&unquote(document.name(one)))))?)
    })
}

pub(super) fn arrindex(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let wanted = operand(args.rest()[2], out)?;
    let [start, end] = [3, 4].map(|at| args.rest().get(at).map_or(Ok(0), |arg| index(arg)));
    let (start, end) = (start?, end?);
    if args.remaining() > 5 {
        return Err(CmdError::arity("json.arrindex"));
    }

    let question = Question {
        no_key: [Some(NO_PATH), Some(NO_PATH)],
        no_match: Some(NO_PATH),
        needs: Some((Kind::Array, || expected("array"))),
    };
    question.ask(cx, args, out, &|document, node, out| {
        let (len, wanted) = (document.measure(node)?.0 as i64, Document::new(&wanted.text, usize::MAX));
        let start = (if start < 0 { start + len } else { start.min(len - 1) }).max(0);
        let mut found = -1;
        for (at, element) in
            (start..if end <= 0 { end + len } else { end }).zip(document.children(node, start as usize))
        {
            if document.equals(element?, &wanted, Node::ROOT)? {
                found = at;
                break;
            }
        }
        out.int(found);
        Ok(())
    })
}

pub(super) fn reply_number(number: Option<Number>, out: &mut ReplyBuf) {
    match number {
        Some(Number::Int(int)) => out.int(int),
        Some(Number::Float(float)) => out.double(float),
        None => out.null(),
    }
}

fn reply_resp(document: &Document<'_>, node: Node, out: &mut ReplyBuf) -> Done {
    match document.kind(node) {
        Kind::Null | Kind::Number => reply_number(document.number(node)?, out),
        Kind::Boolean => out.simple(if document.scalar(node)? == b"true" { "true" } else { "false" }),
        Kind::String => out.bulk(&unquote(document.scalar(node)?)),
        kind => {
            let (width, bracket) = if kind == Kind::Object { (2, "{") } else { (1, "[") };
            out.array(1 + width * document.measure(node)?.0);
            out.simple(bracket);
            for child in document.children(node, 0) {
                let child = child?;
                if kind == Kind::Object {
                    out.bulk(&unquote(document.name(child)));
                }
                reply_resp(document, child, out)?;
            }
        }
    }
    Ok(())
}

pub(super) fn resp(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    Question { no_match: Some(NO_PATH), ..Question::default() }.ask(cx, args, out, &reply_resp)
}

pub(super) fn memory(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    let (key, path) = key_and_path(cx, &mut args.clone())?;
    if cx.peek(key).is_none() {
        if path.is_legacy {
            out.int(0)
        } else {
            out.array(0)
        }
        return Ok(());
    }
    Question { no_match: Some(NO_PATH), ..Question::default() }
        .ask(cx, args, out, &|document, node, out| Ok(document.range(node).map(|range| out.len(range.len()))?))
}

pub(super) fn help(_: &ReadCx<'_>, _: &mut Args<'_>, out: &mut ReplyBuf) -> Done {
    out.array(2);
    out.bulk(b"MEMORY <key> [path] - returns the bytes of a value's text");
    out.bulk(b"HELP                - returns this list");
    Ok(())
}
