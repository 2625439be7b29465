//! HRANDFIELD.

use super::live::Live;
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::meter::Meter;
use crate::base::reply::ReplyBuf;
use crate::commands::random::{self, Selectable};
use crate::cx::ReadCx;
use crate::state::view::View;
use crate::types::hash::{Entry, Fields};

/// The fields of a hash that have not expired, by position.
struct Sample<'a> {
    live: Live<'a>,
    /// For each expired field, the number of other fields before it.
    gaps: Vec<usize>,
}

impl<'a> Sample<'a> {
    fn of(live: Live<'a>, meter: &mut Meter) -> Self {
        let gaps = live.expired(meter).into_iter().enumerate().map(|(nth, position)| position - nth).collect();
        Self { live, gaps }
    }

    /// The position of the n-th field among all fields.
    fn position(&self, n: usize) -> usize {
        n + self.gaps.partition_point(|before| *before <= n)
    }
}

impl<'a> Selectable<'a> for &Sample<'a> {
    type Element = Entry<'a>;

    fn len(self) -> usize {
        self.live.all().len() - self.gaps.len()
    }

    fn nth(self, n: usize) -> Option<Entry<'a>> {
        self.live.all().nth(self.position(n))
    }

    fn iter(self) -> impl Iterator<Item = Entry<'a>> {
        Iter { sample: self, next: 0, all: self.live.all().iter(), at: 0 }
    }
}

/// Iterates over the fields of a sample.
struct Iter<'s, 'a> {
    sample: &'s Sample<'a>,
    next: usize,
    all: Fields<'a>,
    /// The position of the next field of `all`.
    at: usize,
}

impl<'a> Iterator for Iter<'_, 'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        self.nth(0)
    }

    fn nth(&mut self, n: usize) -> Option<Entry<'a>> {
        let position = self.sample.position(self.next + n);
        let entry = self.all.nth(position - self.at);
        (self.next, self.at) = (self.next + n + 1, position + 1);
        entry
    }
}

pub(super) fn hrandfield(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let mut rng = cx.rng();
    if args.is_empty() {
        let sample = Live::open(cx, key)?.map(|live| Sample::of(live, out.meter()));
        let entry = sample.as_ref().and_then(|sample| random::one(sample, &mut rng));
        out.bulk_or_null(entry.map(|entry| entry.name));
        return Ok(());
    }
    let count = random::count(args.next()?)?;
    let with_values = args.keyword("WITHVALUES");
    args.end()?;
    if with_values && count.unsigned_abs() > i64::MAX.unsigned_abs() / 2 {
        return Err(CmdError::OUT_OF_RANGE);
    }
    let Some(sample) = Live::open(cx, key)?.map(|live| Sample::of(live, out.meter())) else {
        out.array(0);
        return Ok(());
    };
    random::reply(&sample, count, &mut rng, out, with_values, |out, entry| {
        out.bulk(entry.name);
        if with_values {
            out.bulk(entry.value);
        }
    })
}

/// Expired fields are looked for one by one.
pub(super) fn hrandfield_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    random::steps(view, db, args).saturating_add(view.steps_of_expired(db, args[1]))
}
