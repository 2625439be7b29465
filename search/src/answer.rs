//! One shard's part of a result, and its encoding between members.
//!
//! Members of different releases exchange this encoding, so a change needs another [`VERSION`] and a new feature level.

use std::time::Duration;

use bytes::{Buf, BufMut};
use quorate_keyspace::{ALL_BUCKETS, Buckets};

use crate::budget::Stage;
use crate::index::status::IndexStatus;
use crate::row::{Rank, Row};
use crate::value::{PathMatches, Value};

const VERSION: u8 = 1;
/// From feature level 8 on: the answer to FT.PROFILE, which has its stages before the rows.
const PROFILED_VERSION: u8 = 2;
/// Stands for `None` in place of a count.
const NO_COUNT: u64 = u64::MAX;

/// One shard's part of a result.
#[derive(Debug, Default)]
pub struct Answer {
    /// The buckets that it covers.
    pub(crate) buckets: Buckets,
    /// The version of the colocation rules, which assign keys to buckets.
    pub(crate) rules_version: u64,
    pub(crate) definition_digest: u64,
    /// The number of matches.
    pub(crate) total: u64,
    /// The count of a `KNN`, if the nearest of several shards' rows have yet to be chosen. No step has then run on the
    /// rows.
    pub(crate) nearest_count: Option<usize>,
    pub(crate) rows: Vec<Row>,
    /// For FT.INFO: the encoded definition, and the figures.
    pub(crate) definition: Vec<u8>,
    pub(crate) status: IndexStatus,
    /// For FT.PROFILE.
    pub(crate) stages: Vec<Stage>,
}

impl Answer {
    /// Whether these answers cover each key once, with the same definition. If not, buckets have moved or the
    /// definition has changed between them, and the caller has to ask again.
    pub fn are_complete(answers: &[Self]) -> bool {
        let mut covered: Buckets = 0;
        let mut versions = None;
        for answer in answers.iter().filter(|answer| answer.buckets != 0) {
            let own = (answer.rules_version, answer.definition_digest);
            if covered & answer.buckets != 0 || *versions.get_or_insert(own) != own {
                return false;
            }
            covered |= answer.buckets;
        }
        covered == ALL_BUCKETS
    }

    /// Its estimated memory.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.definition.len() + self.rows.iter().map(Row::bytes).sum::<usize>()
    }

    /// Sets the lag that FT.INFO reports.
    pub fn set_lag_ms(&mut self, lag_ms: u64) {
        self.status.lag_ms = lag_ms;
    }

    /// Encodes it for another member.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![if self.stages.is_empty() { VERSION } else { PROFILED_VERSION }];
        out.put_u128_le(self.buckets);
        let nearest_count = self.nearest_count.map_or(NO_COUNT, |count| count as u64);
        for number in [self.rules_version, self.definition_digest, self.total, nearest_count] {
            out.put_u64_le(number);
        }

        put_bytes(&mut out, &self.definition);
        put_status(&mut out, self.status.clone());
        if !self.stages.is_empty() {
            put_stages(&mut out, &self.stages);
        }
        self.rows.iter().for_each(|row| put_row(&mut out, row));
        out
    }

    /// The inverse of [`Answer::encode`]. `None` for any other bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = &mut &*bytes;
        let version = rest.try_get_u8().ok().filter(|version| [VERSION, PROFILED_VERSION].contains(version))?;
        let mut answer = Self {
            buckets: rest.try_get_u128_le().ok()?,
            rules_version: get_number(rest)?,
            definition_digest: get_number(rest)?,
            total: get_number(rest)?,
            nearest_count: Some(get_number(rest)?).filter(|count| *count != NO_COUNT).map(|count| count as usize),
            definition: get_bytes(rest)?,
            status: get_status(rest)?,
            stages: if version == PROFILED_VERSION { get_stages(rest)? } else { Vec::new() },
            rows: Vec::new(),
        };

        while !rest.is_empty() {
            answer.rows.push(get_row(rest)?);
        }
        Some(answer)
    }
}

fn get_number(rest: &mut &[u8]) -> Option<u64> {
    rest.try_get_u64_le().ok()
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn get_bytes(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let length = rest.try_get_u32_le().ok()? as usize;
    rest.split_off(..length).map(<[u8]>::to_vec)
}

/// The figures in their encoded order.
fn figures(status: &mut IndexStatus) -> [&mut u64; 10] {
    [
        &mut status.documents,
        &mut status.failed_documents,
        &mut status.bytes,
        &mut status.vector_bytes,
        &mut status.words,
        &mut status.records,
        &mut status.unlinked_vectors,
        &mut status.pending_buckets,
        &mut status.buckets,
        &mut status.lag_ms,
    ]
}

fn put_status(out: &mut Vec<u8>, mut status: IndexStatus) {
    figures(&mut status).into_iter().for_each(|figure| out.put_u64_le(*figure));
    let (key, reason) = status.failure.unwrap_or_default();
    put_bytes(out, &key);
    put_bytes(out, reason.as_bytes());
}

fn get_status(rest: &mut &[u8]) -> Option<IndexStatus> {
    let mut status = IndexStatus::default();
    for figure in figures(&mut status) {
        *figure = get_number(rest)?;
    }

    let key = get_bytes(rest)?;
    let reason = String::from_utf8(get_bytes(rest)?).ok()?;
    status.failure = (!reason.is_empty()).then_some((key, reason));
    Some(status)
}

fn put_stages(out: &mut Vec<u8>, stages: &[Stage]) {
    out.put_u32_le(stages.len() as u32);
    for stage in stages {
        put_bytes(out, &stage.name);
        out.put_u64_le(stage.results);
        out.put_u64_le(stage.duration.as_nanos() as u64);
    }
}

fn get_stages(rest: &mut &[u8]) -> Option<Vec<Stage>> {
    let count = rest.try_get_u32_le().ok()?;
    let stage = |_| {
        Some(Stage {
            name: get_bytes(rest)?,
            results: get_number(rest)?,
            duration: Duration::from_nanos(get_number(rest)?),
        })
    };
    (0..count).map(stage).collect()
}

fn put_row(out: &mut Vec<u8>, row: &Row) {
    put_value(out, &row.rank.sort_value);
    out.put_f64_le(row.rank.score);
    out.put_f32_le(row.rank.distance);
    out.put_u64_le(row.rank.revision);
    put_bytes(out, &row.rank.key);

    out.put_u32_le(row.fields.len() as u32);
    for (name, value) in &row.fields {
        put_bytes(out, name);
        put_value(out, value);
    }
}

fn get_row(rest: &mut &[u8]) -> Option<Row> {
    let rank = Rank {
        sort_value: get_value(rest)?,
        score: rest.try_get_f64_le().ok()?,
        distance: rest.try_get_f32_le().ok()?,
        revision: get_number(rest)?,
        key: get_bytes(rest)?,
    };
    let count = rest.try_get_u32_le().ok()?;
    let fields = (0..count).map(|_| Some((get_bytes(rest)?, get_value(rest)?))).collect::<Option<_>>()?;
    Some(Row { rank, fields })
}

const NULL: u8 = 0;
const NUMBER: u8 = 1;
const TEXT: u8 = 2;
const LIST: u8 = 3;
/// From feature level 8 on. Only a query in dialect 3 or 4 gets it, which no earlier release sends.
const MATCHES: u8 = 4;

fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => out.put_u8(NULL),
        Value::Number(number) => {
            out.put_u8(NUMBER);
            out.put_f64_le(*number);
        }
        Value::Text(text) => {
            out.put_u8(TEXT);
            put_bytes(out, text);
        }
        Value::List(elements) => {
            out.put_u8(LIST);
            out.put_u32_le(elements.len() as u32);
            elements.iter().for_each(|element| put_value(out, element));
        }
        Value::Matches(matches) => {
            out.put_u8(MATCHES);
            put_value(out, &matches.first);
            put_bytes(out, &matches.json);
        }
    }
}

fn get_value(rest: &mut &[u8]) -> Option<Value> {
    if rest.first() != Some(&LIST) {
        return get_element(rest);
    }

    rest.advance(1);
    let count = rest.try_get_u32_le().ok()?;
    (0..count).map(|_| get_element(rest)).collect::<Option<_>>().map(Value::List)
}

/// A value that is no list. The lists that a shard makes have no other elements.
fn get_element(rest: &mut &[u8]) -> Option<Value> {
    if rest.first() != Some(&MATCHES) {
        return get_scalar(rest);
    }

    rest.advance(1);
    Some(Value::Matches(Box::new(PathMatches { first: get_scalar(rest)?, json: get_bytes(rest)? })))
}

fn get_scalar(rest: &mut &[u8]) -> Option<Value> {
    match rest.try_get_u8().ok()? {
        NULL => Some(Value::Null),
        NUMBER => rest.try_get_f64_le().ok().map(Value::Number),
        TEXT => get_bytes(rest).map(Value::Text),
        _ => None,
    }
}
