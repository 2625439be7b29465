//! What the handlers share: they look at a document within a limit of work, plan all edits, and only then make them.

use quorate_json::{Canonical, Change, Document, Edit, Error, Path, Precision, Rules, Text, parse};

use crate::base::args::Args;
use crate::base::dialect::Dialect;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, TOO_LARGE_FOR_SITES, Touch, WriteCx};
use crate::effects::{Event, event};
use crate::item::Item;
use crate::state::sites::shadow::ELEMENT_BYTES;
use crate::state::sites::touches::{DocumentEdit, Replacement};
use crate::types::json::encoding::MAX_BYTES;
use crate::types::json::value::bytes_after;
use crate::types::json::{Json, JsonRef};
use crate::types::value::Variant;

pub(super) type Done<T = ()> = Result<T, CmdError>;

pub(super) const NO_KEY: CmdError = CmdError::fixed("ERR could not perform this operation on a key that doesn't exist");
pub(super) const NO_PATH: CmdError = CmdError::fixed("ERR Path does not exist");

/// The event of the one command whose changes add up at sites.
pub(super) const INCREMENT: &str = "json.numincrby";

/// The work of parsing a byte, and of one that FPHA rounds.
pub(super) const PARSE_WORK: usize = 4;
pub(super) const ROUND_WORK: usize = 100;
/// The memory of a match, with its edit and its outcome.
pub(super) const MATCH_BYTES: usize = 100;
/// This much excess work counts as one step of a unit. The default `write-memory-limit` then allows about ten seconds.
const WORK_OF_SHARED_STEP: u64 = 150;

/// A context that decides the rules of its command.
pub(super) trait HasRules {
    fn rules(&self) -> Rules;
}

impl HasRules for ReadCx<'_> {
    fn rules(&self) -> Rules {
        if self.group().level < level::REVISED_DOCUMENTS { Rules::Original } else { Rules::Revised }
    }
}

impl HasRules for WriteCx<'_> {
    fn rules(&self) -> Rules {
        match self.dialect() {
            _ if self.group().level < level::REVISED_DOCUMENTS => Rules::Original,
            None => Rules::Revised,
            Some(Dialect::Quorate) => Rules::ReplayOriginal,
            Some(Dialect::Redis7 | Dialect::Redis8 | Dialect::Redis8_4) => Rules::ReplayOlderRedis,
            Some(Dialect::Redis8_10) => Rules::ReplayRedis,
        }
    }
}

impl From<Error> for CmdError {
    fn from(error: Error) -> Self {
        Self::new(error.0)
    }
}

pub(super) fn no_path_to(what: &str) -> CmdError {
    CmdError::new(format!("ERR Path does not exist or {what}"))
}

pub(super) fn expected(kind: &str) -> CmdError {
    CmdError::new(format!("WRONGTYPE wrong type of path value - expected {kind}"))
}

pub(super) fn json_of(item: Option<&Item>) -> Done<Option<JsonRef<'_>>> {
    item.map(|item| Json::from_ref(item.value()).ok_or(CmdError::fixed("Existing key has wrong Redis type")))
        .transpose()
}

/// Takes a key and a path, which is the root by default.
pub(super) fn key_and_path<'a>(cx: &impl HasRules, args: &mut Args<'a>) -> Done<(&'a [u8], Path)> {
    Ok((args.next()?, Path::parse_with(args.optional().unwrap_or(b"."), cx.rules())?))
}

pub(super) fn index(arg: &[u8]) -> Done<i64> {
    parse_int(arg).ok_or(CmdError::fixed("Couldn't parse as integer"))
}

pub(super) fn value(arg: &[u8], precision: Option<Precision>, out: &mut ReplyBuf) -> Done<Canonical> {
    out.meter().charge_each(arg.len(), precision.map_or(PARSE_WORK, |_| ROUND_WORK) as u64)?;
    Ok(parse(arg, precision)?)
}

/// Parses a JSON argument like [`value`], for the commands whose errors begin with the code `ERR`.
pub(super) fn operand(arg: &[u8], out: &mut ReplyBuf) -> Done<Canonical> {
    out.meter().charge_each(arg.len(), PARSE_WORK as u64)?;
    parse(arg, None).map_err(|error| CmdError::new(format!("ERR {}", error.0)))
}

/// The work that a command may still spend.
pub(super) struct Allowance {
    work: usize,
    /// The size of its documents and arguments.
    bytes: usize,
    rules: Rules,
}

impl Allowance {
    /// For a command whose documents have this size.
    pub(super) fn new(cx: &impl HasRules, bytes: usize, args: &Args<'_>) -> Self {
        let rules = cx.rules();
        let bytes = args.all().iter().fold(bytes, |bytes, arg| bytes + arg.len());
        Self { work: rules.work_limit(bytes), bytes, rules }
    }

    /// Runs a write whose documents have this size. The commands of a unit share a limit for the work that their sizes
    /// do not explain. Otherwise a short pipeline could stop its shard for minutes.
    pub(super) fn for_write<T>(
        cx: &mut WriteCx<'_>,
        bytes: usize,
        args: &Args<'_>,
        out: &mut ReplyBuf,
        write: impl FnOnce(&mut Self, &mut WriteCx<'_>, &mut ReplyBuf) -> Done<T>,
    ) -> Done<T> {
        let mut allowance = Self::new(cx, bytes, args);
        if allowance.rules != Rules::Original && cx.memory_left() == 0 {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }

        let granted = allowance.work;
        let result = write(&mut allowance, cx, out);

        // The limit of feature level 6 is proportional to the size, so no command of that level has any excess.
        let excess = (granted - allowance.work).saturating_sub(Rules::Original.work_limit(allowance.bytes));
        cx.charge_spent_work(excess as u64 / WORK_OF_SHARED_STEP, out.meter());
        result
    }

    /// Lets `read` look at a document. A script also pays for a look that fails.
    pub(super) fn look<T>(
        &mut self,
        json: JsonRef<'_>,
        out: &mut ReplyBuf,
        read: impl FnOnce(&Document<'_>, &mut ReplyBuf) -> Done<T>,
    ) -> Done<T> {
        let document = Document::with_rules(&json, self.work, self.rules);
        let result = read(&document, out);
        let spent = document.work().min(self.work);
        self.work -= spent;
        out.meter().charge(spent as u64).and(result)
    }
}

/// The only look of a command.
pub(super) fn look<T>(
    cx: &impl HasRules,
    json: JsonRef<'_>,
    args: &Args<'_>,
    out: &mut ReplyBuf,
    read: impl FnOnce(&Document<'_>, &mut ReplyBuf) -> Done<T>,
) -> Done<T> {
    Allowance::new(cx, json.bytes(), args).look(json, out, read)
}

/// Checks the new size of a document.
pub(super) fn check_size(cx: &WriteCx<'_>, bytes: usize) -> Done {
    match bytes {
        _ if bytes > ELEMENT_BYTES && cx.has_sites() => Err(TOO_LARGE_FOR_SITES),
        ..=MAX_BYTES => cx.check_length(bytes),
        _ => Err(CmdError::TOO_LONG),
    }
}

/// Edits that fit all limits.
pub(super) struct Checked<'v>(pub(super) Vec<Edit<'v>>);

/// Settles and checks the edits of a document with this size.
pub(super) fn check<'v>(
    cx: &mut WriteCx<'_>,
    bytes: usize,
    mut edits: Vec<Edit<'v>>,
    out: &mut ReplyBuf,
) -> Done<Checked<'v>> {
    /// About what an edit copies, except in a long string.
    const COPIED: usize = 8 << 10;

    Edit::settle(&mut edits);
    let (after, inserted) = (bytes_after(bytes, &edits), edits.iter().map(|edit| edit.text.len()).sum::<usize>());
    out.meter().charge((inserted + bytes.min(edits.len() * COPIED)) as u64)?;
    if after > bytes {
        check_size(cx, after)?;
    }
    cx.reserve_result(after.saturating_sub(bytes), inserted).map(|()| Checked(edits))
}

/// Makes edits, one round after the other, with one event. Creates a missing key.
pub(super) fn commit(cx: &mut WriteCx<'_>, key: &[u8], event: &'static str, rounds: &[Checked<'_>]) -> Done {
    let revision = cx.group().revision;
    let replacement = if event == INCREMENT { Replacement::Increment } else { Replacement::Write };
    let root = cx.root_for_paths(key);

    let mut touches = Vec::new();
    let apply = |json: &mut Json| {
        for Checked(edits) in rounds {
            if let Some(root) = &root {
                let former_text = (root.omits() && touches.is_empty()).then(|| json.as_ref().whole().into_owned());
                touches.push(touch_of(json.as_ref(), edits, replacement, former_text));
            }
            json.apply(edits, revision);
        }
    };
    cx.edit_or_create(key, Event::new(event::MODULE, event), apply)?;

    cx.touch(key, || if touches.is_empty() { vec![Touch::element(&[])] } else { touches });
    Ok(())
}

/// What sites must know about a round of edits in this document.
fn touch_of(json: JsonRef<'_>, edits: &[Edit<'_>], replacement: Replacement, former_text: Option<Vec<u8>>) -> Touch {
    // An expired document may still have cells, but a write finds it empty.
    let change =
        Some(json).filter(|json| json.bytes() > 0).map(|json| Document::new(&json, usize::MAX).change_of(edits));
    match change {
        Some(Ok(change)) if replacement == Replacement::Increment || matches!(change, Change::Children(_)) => {
            Touch::Document(Box::new(DocumentEdit { change, replacement, former_text }))
        }
        _ => Touch::element(&[]),
    }
}
