//! Merges the answers of the shards, and writes the replies. Their layout is that of Redis 8.

mod fusion;
mod info;
mod part;
mod profile;
mod rows;

use std::time::Duration;

use quorate_keyspace::schema::Definition;
use quorate_keyspace::{CmdError, Proto, ReplyBuf};

use self::profile::{Profile, milliseconds};
pub use self::rows::Rows;
use self::rows::{HYBRID_PAIRS, Layout};
use crate::aggregate;
use crate::answer::Answer;
use crate::budget::Budget;
use crate::index::status::IndexStatus;
use crate::request::{Aggregation, Explanation, Hybrid, Kind, Request, Returned, Search};
use crate::row::Row;

/// The result of a request.
#[derive(Debug)]
pub struct Outcome {
    content: Content,
    profile: Option<Profile>,
    elapsed: Duration,
}

#[derive(Debug)]
enum Content {
    Rows(Rows),
    /// The rows of FT.HYBRID.
    Fused(Rows),
    Info(Box<(Definition, IndexStatus)>),
    Tree(Vec<u8>, Explanation),
    Tags(Vec<Vec<u8>>),
    Keys(KeyBatch),
}

/// The keys that FT.DROPINDEX deletes next.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct KeyBatch {
    /// There are none once the index is empty.
    pub keys: Vec<Vec<u8>>,
    /// Identifies the definition of their index, including its name.
    pub definition_digest: u64,
}

/// The rows of all shards.
struct Gathered {
    rows: Vec<Row>,
    total: u64,
    /// Whether the shards have left all steps to the merge.
    is_unprocessed: bool,
}

impl Gathered {
    fn of(answers: Vec<Answer>, budget: &Budget<'_>) -> Result<Self, CmdError> {
        let nearest_count = answers.iter().find_map(|answer| answer.nearest_count);
        let mut total = answers.iter().map(|answer| answer.total).sum();
        let mut rows: Vec<Row> = answers.into_iter().flat_map(|answer| answer.rows).collect();
        budget.spend(rows.len())?;

        if let Some(count) = nearest_count {
            rows.sort_by(|one, other| one.rank.by_nearness(&other.rank));
            rows.truncate(count);
            total = rows.len() as u64;
        }
        Ok(Self { rows, total, is_unprocessed: nearest_count.is_some() })
    }
}

impl Request {
    /// Whether [`Request::merge`] takes less time than handing it to another thread.
    pub fn merges_quickly(&self, answers: &[Answer]) -> bool {
        const QUICK_ROWS: usize = 256;
        const QUICK_BYTES: usize = 256 << 10;

        let has_few_rows = answers.iter().map(|answer| answer.rows.len()).sum::<usize>() <= QUICK_ROWS;
        let is_small = || answers.iter().map(Answer::bytes).sum::<usize>() <= QUICK_BYTES;
        matches!(self.kind, Kind::Search(_)) && !self.is_profiled && has_few_rows && is_small()
    }

    /// Combines answers for which [`Answer::are_complete`] is true.
    ///
    /// # Errors
    /// The reply, if a step of an aggregation fails or exceeds the budget.
    pub fn merge(&self, mut answers: Vec<Answer>, budget: &Budget<'_>) -> Result<Outcome, CmdError> {
        answers.retain(|answer| answer.buckets != 0);
        let shards = answers.iter_mut().map(|answer| std::mem::take(&mut answer.stages)).collect();
        if self.is_profiled {
            budget.begin_profile();
        }

        let content = match &self.kind {
            Kind::Search(search) => Content::Rows(merge_search(search, Gathered::of(answers, budget)?, budget)),
            Kind::Aggregate(steps) => Content::Rows(merge_aggregation(steps, Gathered::of(answers, budget)?, budget)?),
            Kind::Hybrid(hybrid) => Content::Fused(merge_hybrid(hybrid, Gathered::of(answers, budget)?, budget)?),
            Kind::Info { .. } => {
                let definition = answers.first().and_then(|answer| Definition::decode(&answer.definition));
                let mut status = IndexStatus::default();
                answers.iter().for_each(|answer| status.add(&answer.status));
                Content::Info(Box::new((definition.ok_or_else(|| self.unknown_index())?, status)))
            }
            // All shards have the same definition, and so the same tree.
            Kind::Explain(_, form) => Content::Tree(merge_listing(Gathered::of(answers, budget)?).concat(), *form),
            Kind::TagValues(_) => Content::Tags(merge_listing(Gathered::of(answers, budget)?)),
            Kind::Keys => {
                let definition_digest = answers.first().map_or(0, |answer| answer.definition_digest);
                Content::Keys(KeyBatch { keys: merge_listing(Gathered::of(answers, budget)?), definition_digest })
            }
        };

        let profile = self.is_profiled.then(|| Profile { shards, merge: budget.end_profile() });
        Ok(Outcome { content, profile, elapsed: Duration::ZERO })
    }
}

/// The distinct keys of the rows, in order.
fn merge_listing(gathered: Gathered) -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = gathered.rows.into_iter().map(|row| row.rank.key).collect();
    keys.sort();
    keys.dedup();
    keys
}

fn merge_search(search: &Search, Gathered { mut rows, total, .. }: Gathered, budget: &Budget<'_>) -> Rows {
    rows.sort_by(|one, other| one.rank.in_search(&other.rank, search.direction()));
    let shown: Vec<Row> = rows.into_iter().skip(search.offset).take(search.count).collect();
    budget.end_stage("Sorter", shown.len() as u64);

    let layout = Layout {
        has_keys: true,
        has_scores: search.has_scores,
        has_payloads: search.has_payloads,
        has_sort_keys: search.has_sort_keys,
        has_fields: !matches!(search.returned, Returned::Nothing),
    };
    Rows::new(shown, total, layout)
}

fn merge_aggregation(aggregation: &Aggregation, gathered: Gathered, budget: &Budget<'_>) -> Result<Rows, CmdError> {
    let Gathered { mut rows, mut total, is_unprocessed } = gathered;
    rows.sort_by(|one, other| one.rank.by_nearness(&other.rank));
    budget.end_stage("Merger", rows.len() as u64);

    let rows = if is_unprocessed {
        aggregate::run(&aggregation.steps, rows, &mut total, budget)?
    } else {
        aggregate::finish(aggregation.split_steps().1, rows, &mut total, budget)?
    };
    Ok(Rows::new(rows, total, Layout::OF_AGGREGATION))
}

fn merge_hybrid(hybrid: &Hybrid, gathered: Gathered, budget: &Budget<'_>) -> Result<Rows, CmdError> {
    let fused = fusion::fuse(hybrid, gathered.rows, budget)?;
    let mut total = fused.len() as u64;
    let rows = aggregate::run(&hybrid.aggregation.steps, fused, &mut total, budget)?;
    Ok(Rows::new(rows, total, Layout::OF_AGGREGATION))
}

impl Content {
    fn write(self, elapsed: Duration, out: &mut ReplyBuf) {
        match self {
            Self::Rows(mut rows) => rows.write_page(usize::MAX, out),
            Self::Fused(rows) => {
                out.map(HYBRID_PAIRS);
                rows.write_fused(milliseconds(elapsed), out);
            }
            Self::Info(info) => info::write(&info.0, &info.1, out),
            Self::Tree(text, Explanation::Text) => out.bulk(&text),
            Self::Tree(text, Explanation::Lines) => {
                // redis-cli prints simple strings without quotes.
                let text = String::from_utf8_lossy(&text).replace('\r', "\\r");
                out.array(text.split('\n').count());
                text.split('\n').for_each(|line| out.simple(line));
            }
            Self::Tags(strings) | Self::Keys(KeyBatch { keys: strings, .. }) => {
                out.set(strings.len());
                strings.iter().for_each(|string| out.bulk(string));
            }
        }
    }
}

impl Outcome {
    /// Sets the time of the whole query, which FT.HYBRID and FT.PROFILE report.
    #[doc(hidden)]
    pub fn set_elapsed(&mut self, elapsed: Duration) {
        self.elapsed = elapsed;
    }

    /// Writes the whole reply.
    pub fn write(self, out: &mut ReplyBuf) {
        let Self { content, profile, elapsed } = self;
        let Some(profile) = profile else { return content.write(elapsed, out) };
        let is_map = out.proto() == Proto::Resp3;

        match content {
            // FT.HYBRID has its profile in its own reply.
            Content::Fused(rows) => {
                if is_map {
                    out.map(HYBRID_PAIRS + 1)
                } else {
                    out.array(2 * HYBRID_PAIRS + 1)
                }
                rows.write_fused(milliseconds(elapsed), out);
            }
            content if is_map => {
                out.map(2);
                out.simple("Results");
                content.write(elapsed, out);
            }
            content => {
                out.array(2);
                content.write(elapsed, out);
            }
        }

        if is_map {
            out.simple("Profile");
        }
        profile.report(elapsed).write(out);
    }

    /// The rows of an aggregation, for a cursor.
    pub fn into_rows(self) -> Rows {
        if let Content::Rows(rows) = self.content { rows } else { Rows::new(Vec::new(), 0, Layout::OF_AGGREGATION) }
    }

    /// The result of FT.DROPINDEX.
    pub fn into_keys(self) -> KeyBatch {
        if let Content::Keys(batch) = self.content { batch } else { KeyBatch::default() }
    }

    /// Its estimated memory.
    pub fn bytes(&self) -> usize {
        let of_content = match &self.content {
            Content::Rows(rows) | Content::Fused(rows) => rows.bytes(),
            Content::Info(info) => size_of_val(&**info) + size_of_val(info.0.fields.as_slice()),
            Content::Tree(text, _) => text.len(),
            Content::Tags(strings) | Content::Keys(KeyBatch { keys: strings, .. }) => {
                strings.iter().map(|string| size_of_val(string) + string.len()).sum()
            }
        };
        of_content + self.profile.as_ref().map_or(0, Profile::bytes)
    }
}
