//! Unions, intersections and differences of sorted sets.

use super::{KEY, Scores, Stored, WITH_SCORES, event, put_entries, zset};
use crate::base::args::{self, Args, is};
use crate::base::error::CmdError;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::meter::{Meter, cost};
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::base::reply::scratch::Scratch;
use crate::base::settings::Setting;
use crate::cx::{ReadCx, WriteCx};
use crate::effects::Event;
use crate::item::Item;
use crate::spec::{Arg, Command, Handler, KeySpec, Meta, Record, Work, flag, key};
use crate::types::set::{Member, Set, SetRef};
use crate::types::traits::{ELEMENT, ValueType};
use crate::types::value::Variant;
use crate::types::zset::{ZSet, ZSetRef, in_order};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// A member of a set or a sorted set, and its score.
type Entry<'a> = (Member<'a>, f64);

/// The working memory for a member that a union has gathered, and for one of a result. Each includes the copies that
/// growing and sorting make. These decide whether a command succeeds, so all builds must agree on them.
const GATHERED_BYTES: usize = 120;
const RESULT_BYTES: usize = 100;

/// The limits of a result.
struct Bound<'s> {
    most_members: usize,
    scratch: &'s mut Scratch,
}

/// A value that takes part. The members of sets have the score 1.
#[derive(Clone, Copy)]
enum Source<'a> {
    ZSet(ZSetRef<'a>),
    Set(SetRef<'a>),
    Missing,
}

impl<'a> Source<'a> {
    fn of(item: Option<&'a Item>) -> Result<Self, CmdError> {
        let Some(item) = item else { return Ok(Self::Missing) };
        let set = || Set::from_ref(item.value()).map(Self::Set);
        ZSet::from_ref(item.value()).map(Self::ZSet).or_else(set).ok_or(CmdError::WRONG_TYPE)
    }

    fn len(self) -> usize {
        match self {
            Self::ZSet(set) => set.len(),
            Self::Set(set) => set.len(),
            Self::Missing => 0,
        }
    }

    fn get(self, member: &[u8]) -> Option<f64> {
        match self {
            Self::ZSet(set) => set.get(member),
            Self::Set(set) => set.contains(member).then_some(1.0),
            Self::Missing => None,
        }
    }

    /// The steps of work to visit all members.
    fn steps(self) -> u64 {
        match self {
            Self::ZSet(set) => set.steps(),
            Self::Set(set) => set.steps(),
            Self::Missing => 0,
        }
    }

    /// See [`ValueType::cost_to_find`].
    fn cost_to_find(self) -> u64 {
        match self {
            Self::ZSet(set) => set.cost_to_find(),
            Self::Set(set) => set.cost_to_find(),
            Self::Missing => cost::SCAN,
        }
    }

    /// The position of a member in the order of [`Source::iter`].
    fn position(self, member: &[u8]) -> Option<usize> {
        match self {
            Self::ZSet(set) => set.position_unordered(member),
            Self::Set(set) => set.position(member),
            Self::Missing => None,
        }
    }

    /// All members, those of a large value in the order of their hashes.
    fn iter(self) -> Box<dyn Iterator<Item = Entry<'a>> + 'a> {
        match self {
            Self::ZSet(set) => Box::new(set.unordered().map(|(member, score)| (Member::Bytes(member), score))),
            Self::Set(set) => Box::new(set.iter().map(|member| (member, 1.0))),
            Self::Missing => Box::new(std::iter::empty()),
        }
    }
}

/// How the scores of a member are combined.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights.
    Count,
}

impl Aggregate {
    fn weigh(self, score: f64, weight: f64) -> f64 {
        if let Self::Count = self { weight } else { score * weight }
    }

    fn add(self, score: f64, next: f64) -> f64 {
        match self {
            // An infinity and its opposite cancel each other out.
            Self::Sum | Self::Count => number_or_zero(score + next),
            Self::Min => {
                if next < score {
                    next
                } else {
                    score
                }
            }
            Self::Max => {
                if next > score {
                    next
                } else {
                    score
                }
            }
        }
    }
}

fn number_or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A parsed call.
struct Call<'a> {
    operation: Operation,
    /// Values with their weights.
    sources: Vec<(Source<'a>, f64)>,
    aggregate: Aggregate,
    with_scores: bool,
    /// Maximum number of members to count.
    limit: usize,
}

/// What a command does with the result. It decides which options are valid.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Reply,
    Store,
    Count,
}

impl<'a> Call<'a> {
    fn parse(
        args: &mut Args<'_>,
        operation: Operation,
        purpose: Purpose,
        level: Level,
        get: impl Fn(&[u8]) -> Option<&'a Item>,
    ) -> Result<Self, CmdError> {
        let count = args.int()?;
        if count < 1 {
            let name = String::from_utf8_lossy(args.all()[0]).to_ascii_lowercase();
            return Err(CmdError::new(format!("ERR at least 1 input key is needed for '{name}' command")));
        }
        let keys = usize::try_from(count).ok().and_then(|count| args.rest().get(..count)).ok_or(CmdError::SYNTAX)?;
        let sources = keys.iter().map(|key| Ok((Source::of(get(key))?, 1.0))).collect::<Result<Vec<_>, CmdError>>()?;
        keys.iter().for_each(|_| _ = args.optional());
        let mut call = Self { operation, sources, aggregate: Aggregate::Sum, with_scores: false, limit: usize::MAX };
        while !args.is_empty() {
            call.option(args, purpose, level)?;
        }
        Ok(call)
    }

    fn option(&mut self, args: &mut Args<'_>, purpose: Purpose, level: Level) -> Result<(), CmdError> {
        let weighs = self.operation != Operation::Difference && purpose != Purpose::Count;
        let behind = args.remaining() - 1;
        if weighs && behind >= self.sources.len() && args.keyword("WEIGHTS") {
            for (_, weight) in &mut self.sources {
                let wrong = CmdError::fixed("ERR weight value is not a float");
                *weight = number::parse_double(args.next()?).ok_or(wrong)?;
            }
        } else if weighs && behind >= 1 && args.keyword("AGGREGATE") {
            self.aggregate = match args.next()? {
                word if args::is(word, "SUM") => Aggregate::Sum,
                word if args::is(word, "MIN") => Aggregate::Min,
                word if args::is(word, "MAX") => Aggregate::Max,
                word if args::is(word, "COUNT") && level >= level::NEWER_OPTIONS => Aggregate::Count,
                _ => return Err(CmdError::SYNTAX),
            };
        } else if purpose == Purpose::Reply && args.keyword("WITHSCORES") {
            self.with_scores = true;
        } else if purpose == Purpose::Count && behind >= 1 && args.keyword("LIMIT") {
            let limit = number::parse_int(args.next()?).and_then(|limit| usize::try_from(limit).ok());
            let limit = limit.ok_or(CmdError::fixed("ERR LIMIT can't be negative"))?;
            self.limit = if limit == 0 { usize::MAX } else { limit };
        } else {
            return Err(CmdError::SYNTAX);
        }
        Ok(())
    }

    /// The steps of work that [`Call::run`] takes.
    fn steps(&self) -> u64 {
        let mut steps = self.sources.iter().map(|(source, _)| source.steps());
        let all: u64 = steps.clone().sum();
        let others = self.sources.len().saturating_sub(1) as u64;
        let look_ups = |steps: Option<u64>| steps.unwrap_or(0).saturating_mul(others);
        match self.operation {
            Operation::Union => all,
            Operation::Intersection => look_ups(steps.min()),
            Operation::Difference => look_ups(steps.next()).min(all),
        }
    }

    /// The members of the result in any order. Returns an error if they exceed the bound.
    fn run(mut self, hasher: &Hasher, bound: Bound<'_>, meter: &mut Meter) -> Result<Vec<Entry<'a>>, CmdError> {
        if self.operation != Operation::Difference {
            // Also the order in which scores are added.
            self.sources.sort_by_key(|(source, _)| source.len());
        }
        let found = match self.operation {
            Operation::Union => self.union(hasher, bound, meter),
            Operation::Intersection => self.intersection(bound, meter),
            Operation::Difference => self.difference(bound, meter),
        };
        meter.check().and(found)
    }

    /// Gathers the members with their hashes, and merges them each time that their number has doubled. So the memory
    /// follows the distinct members, even if the same source comes many times.
    fn union(&self, hasher: &Hasher, bound: Bound<'_>, meter: &mut Meter) -> Result<Vec<Entry<'a>>, CmdError> {
        /// So many are gathered before the first merge.
        const FEW: usize = 4096;
        let (mut all, mut merged) = (Vec::new(), 0);
        for (source, weight) in &self.sources {
            let gathered_bytes = (all.len() + source.len()) * GATHERED_BYTES;
            if merged.max(source.len()) > bound.most_members || !bound.scratch.may_hold(gathered_bytes) {
                return Err(CmdError::TOO_MUCH_MEMORY);
            }
            let entries =
                source.iter().take_while(|(member, _)| meter.allows(2 * cost::VISIT + cost::name(member.len())));
            let entries = entries.map(|(member, score)| (member, number_or_zero(self.aggregate.weigh(score, *weight))));
            all.extend(entries.map(|entry| (hasher.hash(&entry.0), entry)));
            meter.check()?;
            if all.len() > 2 * merged + FEW {
                self.merge(&mut all);
                merged = all.len();
            }
        }
        self.merge(&mut all);
        collected(all.into_iter().map(|(_, entry)| entry), bound)
    }

    /// Combines the scores of each member in the order of the sources. Sorting is fast, because large sources come in
    /// the order of the hashes.
    fn merge(&self, all: &mut Vec<(u32, Entry<'a>)>) {
        all.sort_by(|one, other| (one.0, &*one.1.0).cmp(&(other.0, &*other.1.0)));
        all.dedup_by(|(_, next), (_, first)| {
            let same = *next.0 == *first.0;
            if same {
                first.1 = self.aggregate.add(first.1, next.1);
            }
            same
        });
    }

    fn intersection(&self, bound: Bound<'_>, meter: &mut Meter) -> Result<Vec<Entry<'a>>, CmdError> {
        let Some(((smallest, weight), others)) = self.sources.split_first() else { return Ok(Vec::new()) };
        let others: Vec<_> = others.iter().map(|(source, weight)| (*source, *weight, source.cost_to_find())).collect();
        let common = smallest.iter().map_while(|(member, score)| {
            let score = others.iter().try_fold(
                number_or_zero(self.aggregate.weigh(score, *weight)),
                |sum, (source, weight, price)| {
                    meter.allows(price + cost::name(member.len()));
                    Some(self.aggregate.add(sum, self.aggregate.weigh(source.get(&member)?, *weight)))
                },
            );
            meter.allows(cost::VISIT).then(|| Some((member, score?)))
        });
        collected(common.flatten().take(self.limit), bound)
    }

    fn difference(&self, bound: Bound<'_>, meter: &mut Meter) -> Result<Vec<Entry<'a>>, CmdError> {
        let Some(((first, _), others)) = self.sources.split_first() else { return Ok(Vec::new()) };
        let all: usize = self.sources.iter().map(|(source, _)| source.len()).sum();
        meter.charge_each(first.len(), cost::VISIT)?;
        if first.len().saturating_mul(others.len()) <= all {
            let others: Vec<_> = others.iter().map(|(source, _)| (*source, source.cost_to_find())).collect();
            let mut is_missing = |member: &[u8]| {
                others.iter().all(|(source, price)| {
                    meter.allows(price + cost::name(member.len())) && source.get(member).is_none()
                })
            };
            return collected(first.iter().filter(|entry| is_missing(&entry.0)), bound);
        }
        let mut marks = vec![true; first.len()];
        let found = others.iter().flat_map(|(source, _)| source.iter());
        let price = first.cost_to_find();
        let found = found.take_while(|(member, _)| meter.allows(price + cost::name(member.len())));
        for position in found.filter_map(|(member, _)| first.position(&member)) {
            marks[position] = false;
        }
        collected(first.iter().zip(marks).filter_map(|(entry, marked)| marked.then_some(entry)), bound)
    }
}

/// Collects the members of a result, unless they exceed the bound.
fn collected<'a>(entries: impl Iterator<Item = Entry<'a>>, bound: Bound<'_>) -> Result<Vec<Entry<'a>>, CmdError> {
    let mut found = Vec::new();
    for entry in entries {
        if found.len() == bound.most_members || !bound.scratch.may_hold(found.len() * RESULT_BYTES) {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }
        found.push(entry);
    }
    Ok(found)
}

/// Runs the call of a read. Returns `None` if its working memory was refused; `out` then has that error.
fn run_read<'a>(
    cx: &ReadCx<'_>,
    call: Call<'a>,
    most_members: usize,
    out: &mut ReplyBuf,
) -> Result<Option<Vec<Entry<'a>>>, CmdError> {
    let mut scratch = out.scratch(cx.group().level);
    let entries = call.run(cx.hasher(), Bound { most_members, scratch: &mut scratch }, out.meter());

    if scratch.is_refused() {
        out.refuse_scratch();
        return Ok(None);
    }
    entries.map(Some)
}

fn reply(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, operation: Operation) -> Result<(), CmdError> {
    let call = Call::parse(args, operation, Purpose::Reply, cx.group().level, |key| cx.get(key))?;
    let scores = Scores::with(call.with_scores, out);
    // A result in a reply has the limit of a result that is stored.
    let most = cx.settings().limit(Setting::WriteMemoryLimit) / ELEMENT;
    let Some(entries) = run_read(cx, call, most, out)? else { return Ok(()) };
    out.meter().charge_each(entries.len(), cost::FIND)?;
    put_entries(out, in_order(entries).into_iter(), scores);
    Ok(())
}

fn store(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    operation: Operation,
    event: Event,
) -> Result<(), CmdError> {
    let destination = args.next()?;
    let steps = Call::parse(&mut args.clone(), operation, Purpose::Store, cx.group().level, |key| cx.get(key))?.steps();
    cx.reserve_work(steps, out.meter())?;
    let call = Call::parse(args, operation, Purpose::Store, cx.group().level, |key| cx.get(key))?;
    let bound = Bound { most_members: cx.memory_left() / ELEMENT, scratch: &mut cx.scratch() };
    let entries = call.run(&cx.group().hasher, bound, out.meter())?;
    Stored::of(cx, &entries, out.meter())?.put(cx, destination, event, out)
}

fn zunion(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    reply(cx, args, out, Operation::Union)
}

fn zinter(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    reply(cx, args, out, Operation::Intersection)
}

fn zdiff(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    reply(cx, args, out, Operation::Difference)
}

fn zintercard(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let call = Call::parse(args, Operation::Intersection, Purpose::Count, cx.group().level, |key| cx.get(key))?;
    if let Some(entries) = run_read(cx, call, usize::MAX, out)? {
        out.len(entries.len());
    }
    Ok(())
}

fn zunionstore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    store(cx, args, out, Operation::Union, event("zunionstore"))
}

fn zinterstore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    store(cx, args, out, Operation::Intersection, event("zinterstore"))
}

fn zdiffstore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    store(cx, args, out, Operation::Difference, event("zdiffstore"))
}

const UNION: &str = "O(N)+O(M*log(M)) for sources of N members together and a result of M members";
const INTERSECTION: &str =
    "O(N*K)+O(M*log(M)) for K sources, the smallest of which has N members, and a result of M members";
const DIFFERENCE: &str = "O(L)+O(M*log(M)) for sources of L members together and a result of M members";

const SOURCES: &[KeySpec] = &[KeySpec::counted(1, key::RO | key::ACCESS)];
const STORE: &[KeySpec] = &[KeySpec::one(key::OW | key::UPDATE), KeySpec::counted(2, key::RO | key::ACCESS)];

const WORDS: &[Arg] = &[
    Arg::word("sum", "SUM"),
    Arg::word("min", "MIN"),
    Arg::word("max", "MAX"),
    Arg::word("count", "COUNT").since("8.8.0"),
];
const DESTINATION: Arg = Arg::key("destination", 0);
const NUMKEYS: Arg = Arg::int("numkeys");
const WEIGHTS: Arg = Arg::int("weight").token("WEIGHTS").optional().multiple();
const AGGREGATE: Arg = Arg::one_of("aggregate", WORDS).token("AGGREGATE").optional();

const COMBINED: &[Arg] = &[NUMKEYS, KEY.multiple(), WEIGHTS, AGGREGATE, WITH_SCORES];
const COMBINED_STORE: &[Arg] = &[DESTINATION, NUMKEYS, Arg::key("key", 1).multiple(), WEIGHTS, AGGREGATE];

const REPLY: Meta = Meta { since: "6.2.0", work: Work::Values, keys: SOURCES, args: COMBINED, ..Meta::BASE };
const STORED: Meta = Meta {
    since: "2.0.0",
    work: Work::Values,
    flags: flag::DENYOOM,
    keys: STORE,
    args: COMBINED_STORE,
    record: Record::RepeatableIf(|line| !line.iter().any(|arg| is(arg, "count"))),
    ..Meta::BASE
};

pub(super) const ZUNION: Command<Handler> = zset(
    "zunion",
    -3,
    Handler::Read(zunion),
    Meta { summary: "Returns the union of several sorted sets.", complexity: UNION, ..REPLY },
);

pub(super) const ZINTER: Command<Handler> = zset(
    "zinter",
    -3,
    Handler::Read(zinter),
    Meta { summary: "Returns the intersection of several sorted sets.", complexity: INTERSECTION, ..REPLY },
);

pub(super) const ZDIFF: Command<Handler> = zset(
    "zdiff",
    -3,
    Handler::Read(zdiff),
    Meta {
        summary: "Returns the difference between the first sorted set and all others.",
        complexity: DIFFERENCE,
        args: &[NUMKEYS, KEY.multiple(), WITH_SCORES],
        ..REPLY
    },
);

pub(super) const ZINTERCARD: Command<Handler> = zset(
    "zintercard",
    -3,
    Handler::Read(zintercard),
    Meta {
        summary: "Returns the number of members in the intersection of several sorted sets.",
        since: "7.0.0",
        complexity: "O(N*K) for K sources, the smallest of which has N members",
        args: &[NUMKEYS, KEY.multiple(), Arg::int("limit").token("LIMIT").optional()],
        ..REPLY
    },
);

pub(super) const ZUNIONSTORE: Command<Handler> = zset(
    "zunionstore",
    -4,
    Handler::Write(zunionstore),
    Meta { summary: "Stores the union of several sorted sets in a key.", complexity: UNION, ..STORED },
);

pub(super) const ZINTERSTORE: Command<Handler> = zset(
    "zinterstore",
    -4,
    Handler::Write(zinterstore),
    Meta { summary: "Stores the intersection of several sorted sets in a key.", complexity: INTERSECTION, ..STORED },
);

pub(super) const ZDIFFSTORE: Command<Handler> = zset(
    "zdiffstore",
    -4,
    Handler::Write(zdiffstore),
    Meta {
        summary: "Stores the difference between the first sorted set and all others in a key.",
        since: "6.2.0",
        complexity: DIFFERENCE,
        args: &[DESTINATION, NUMKEYS, Arg::key("key", 1).multiple()],
        flags: STORED.flags | flag::REPEATABLE,
        ..STORED
    },
);
