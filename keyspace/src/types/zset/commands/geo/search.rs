//! GEOSEARCH, GEORADIUS and their relatives.

use super::area::{Area, Shape};
use super::polygon::Polygon;
use super::position::Position;
use super::{NO_MEMBER, distance_in, event, number_or, position, unit};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::level::{self, Level};
use crate::base::meter::{Meter, cost};
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::state::view::View;
use crate::types::traits::ELEMENT;
use crate::types::zset::commands::{Stored, seen};
use crate::types::zset::{ZSet, ZSetRef};

/// The position of the area's center in the arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    /// In front of the options, as a position (GEORADIUS) or as a member (GEORADIUSBYMEMBER).
    Position,
    Member,
    /// In the options, together with the shape.
    Options,
}

/// The most work that a search in a polygon may take, which grows with both its vertices and the members: a few
/// seconds.
const POLYGON_STEPS: u64 = 50_000_000;

/// A command, and whether it may store its result.
pub(super) struct Form(Syntax, bool);

pub(super) const RADIUS: usize = 0;
pub(super) const RADIUS_RO: usize = 1;
pub(super) const MEMBER: usize = 2;
pub(super) const MEMBER_RO: usize = 3;
pub(super) const SEARCH: usize = 4;
pub(super) const SEARCH_STORE: usize = 5;

static FORMS: [Form; 6] = [
    Form(Syntax::Position, true),
    Form(Syntax::Position, false),
    Form(Syntax::Member, true),
    Form(Syntax::Member, false),
    Form(Syntax::Options, false),
    Form(Syntax::Options, true),
];

#[derive(Clone, Copy)]
enum Center {
    At(Position),
    /// `None` if there is no sorted set.
    Member(Option<Position>),
}

/// A parsed call.
struct Search<'s, 'a> {
    set: Option<ZSetRef<'s>>,
    center: Option<Center>,
    shape: Option<Shape>,
    /// Metres in the unit of the call.
    unit: f64,
    with_distance: bool,
    with_hash: bool,
    with_position: bool,
    /// Nearest first, or farthest first.
    ascending: Option<bool>,
    count: Option<usize>,
    /// Stop at the first `count` members, which need not be the nearest.
    any: bool,
    destination: Option<&'a [u8]>,
    /// Store distances as scores.
    store_distance: bool,
}

/// A member in the area.
struct Found<'a> {
    member: &'a [u8],
    score: f64,
    position: Position,
    /// In metres.
    distance: f64,
}

impl<'s, 'a> Search<'s, 'a> {
    fn parse(
        args: &mut Args<'a>,
        Form(syntax, stores): &Form,
        level: Level,
        set: impl FnOnce(&[u8]) -> Result<Option<ZSetRef<'s>>, CmdError>,
    ) -> Result<Self, CmdError> {
        let destination = if *syntax == Syntax::Options && *stores { Some(args.next()?) } else { None };
        let mut search = Self {
            set: set(args.next()?)?,
            center: None,
            shape: None,
            unit: 1.0,
            with_distance: false,
            with_hash: false,
            with_position: false,
            ascending: None,
            count: None,
            any: false,
            destination,
            store_distance: false,
        };
        match syntax {
            Syntax::Position => {
                search.center = Some(Center::At(position(args)?));
                search.circle(args)?;
            }
            // Redis does not look at these arguments if the key is missing.
            Syntax::Member if search.set.is_none() => (0..3).try_for_each(|_| args.next().map(drop))?,
            Syntax::Member => {
                search.member(args)?;
                search.circle(args)?;
            }
            Syntax::Options => {}
        }
        while !args.is_empty() {
            let may_be_polygon = *syntax == Syntax::Options && level >= level::NEWER_OPTIONS;
            if may_be_polygon && args.remaining() > 2 && args.keyword("BYPOLYGON") {
                search.polygon(args)?;
            } else {
                search.option(args, *syntax, *stores)?;
            }
        }
        search.check(args, *syntax)?;
        Ok(search)
    }

    fn circle(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let radius = number_or(args.next()?, "ERR need numeric radius")?;
        if radius < 0.0 {
            return Err(CmdError::fixed("ERR radius cannot be negative"));
        }
        self.unit = unit(args.next()?)?;
        self.shape = Some(Shape::Circle { radius: radius * self.unit });
        Ok(())
    }

    fn rectangle(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let width = number_or(args.next()?, "ERR need numeric width")?;
        let height = number_or(args.next()?, "ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err(CmdError::fixed("ERR height or width cannot be negative"));
        }
        self.unit = unit(args.next()?)?;
        self.shape = Some(Shape::Box { width: width * self.unit, height: height * self.unit });
        Ok(())
    }

    fn polygon(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        if !self.has_polygon() && (self.center.is_some() || self.shape.is_some()) {
            return Err(CmdError::SYNTAX);
        }
        let count = args.int().map_err(|_| CmdError::fixed("ERR invalid number of vertices"))?;
        if count < 3 || count > (args.remaining() / 2) as i64 {
            return Err(CmdError::fixed("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"));
        }
        let polygon = Polygon::new((0..count).map(|_| position(args)).collect::<Result<_, _>>()?);
        self.center = Some(Center::At(polygon.center()));
        self.shape = Some(Shape::Polygon(polygon));
        Ok(())
    }

    fn has_polygon(&self) -> bool {
        matches!(self.shape, Some(Shape::Polygon(_)))
    }

    fn member(&mut self, args: &mut Args<'_>) -> Result<(), CmdError> {
        let member = args.next()?;
        let position = self.set.map(|set| set.get(member).map(Position::of_score).ok_or(NO_MEMBER)).transpose()?;
        self.center = Some(Center::Member(position));
        Ok(())
    }

    fn option(&mut self, args: &mut Args<'a>, syntax: Syntax, stores: bool) -> Result<(), CmdError> {
        let behind = args.remaining() - 1;
        let searches = syntax == Syntax::Options;
        let may_store = stores && !searches;
        if args.keyword("WITHDIST") {
            self.with_distance = true;
        } else if args.keyword("WITHHASH") {
            self.with_hash = true;
        } else if args.keyword("WITHCOORD") {
            self.with_position = true;
        } else if args.keyword("ANY") {
            self.any = true;
        } else if args.keyword("ASC") {
            self.ascending = Some(true);
        } else if args.keyword("DESC") {
            self.ascending = Some(false);
        } else if behind > 0 && args.keyword("COUNT") {
            let count = args.int_in(1, i64::MAX, CmdError::fixed("ERR COUNT must be > 0"))?;
            self.count = Some(count as usize);
        } else if behind > 0 && may_store && args.keyword("STORE") {
            (self.destination, self.store_distance) = (Some(args.next()?), false);
        } else if behind > 0 && may_store && args.keyword("STOREDIST") {
            (self.destination, self.store_distance) = (Some(args.next()?), true);
        } else if searches && stores && args.keyword("STOREDIST") {
            self.store_distance = true;
        } else if self.has_polygon() {
            return Err(CmdError::SYNTAX);
        } else if searches && behind > 0 && !matches!(self.center, Some(Center::At(_))) && args.keyword("FROMMEMBER") {
            self.member(args)?;
        } else if searches
            && behind > 1
            && !matches!(self.center, Some(Center::Member(_)))
            && args.keyword("FROMLONLAT")
        {
            self.center = Some(Center::At(position(args)?));
        } else if searches && behind > 1 && !matches!(self.shape, Some(Shape::Box { .. })) && args.keyword("BYRADIUS") {
            self.circle(args)?;
        } else if searches && behind > 2 && !matches!(self.shape, Some(Shape::Circle { .. })) && args.keyword("BYBOX") {
            self.rectangle(args)?;
        } else {
            return Err(CmdError::SYNTAX);
        }
        Ok(())
    }

    fn check(&self, args: &Args<'_>, syntax: Syntax) -> Result<(), CmdError> {
        let searches = syntax == Syntax::Options;
        let exactly_one = |of: &str| {
            let name = CmdError::shown(args.all()[0]);
            Err(CmdError::new(format!("ERR exactly one of {of} can be specified for {name}")))
        };
        if self.destination.is_some() && (self.with_distance || self.with_hash || self.with_position) {
            let what = if searches { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            let why = "is not compatible with WITHDIST, WITHHASH and WITHCOORD options";
            return Err(CmdError::new(format!("ERR {what} {why}")));
        }
        if searches && self.center.is_none() {
            return exactly_one("FROMMEMBER or FROMLONLAT");
        }
        if searches && self.shape.is_none() {
            return exactly_one("BYRADIUS and BYBOX");
        }
        if self.any && self.count.is_none() {
            return Err(CmdError::fixed("ERR the ANY argument requires COUNT argument"));
        }
        if self.has_polygon() && self.steps() > POLYGON_STEPS {
            return Err(CmdError::fixed(
                "ERR the polygon has too many vertices for the number of members near it; nothing was done. Use fewer \
                 vertices or a smaller area",
            ));
        }
        Ok(())
    }

    /// The area, if there is a sorted set to search.
    fn area(&self) -> Option<(ZSetRef<'s>, Area<'_>)> {
        let (Center::At(center) | Center::Member(Some(center))) = self.center? else { return None };
        Some((self.set?, Area { center, shape: self.shape.as_ref()? }))
    }

    /// The number of members near the area, whose distances a search computes.
    fn candidates(&self) -> usize {
        let Some((set, area)) = self.area() else { return 0 };
        area.scores().into_iter().map(|scores| set.by_score(scores).len()).sum()
    }

    /// The work of the search: one step for each distance, and more with a polygon of many vertices.
    fn steps(&self) -> u64 {
        (self.candidates() as u64).saturating_mul(self.steps_of_member())
    }

    fn steps_of_member(&self) -> u64 {
        if let Some(Shape::Polygon(polygon)) = &self.shape { polygon.steps() } else { 1 }
    }

    fn run(&self, meter: &mut Meter) -> Vec<Found<'s>> {
        /// The prices of finding the cells around the area, and of a distance.
        const AREA: u64 = 5000;
        const DISTANCE: u64 = 2 * cost::VISIT;
        let Some((set, area)) = self.area() else { return Vec::new() };
        let near = area.scores().into_iter().flat_map(|scores| set.range(set.by_score(scores)));
        meter.allows(AREA);
        let price = DISTANCE * self.steps_of_member();
        let inside = near.take_while(|_| meter.allows(price)).filter_map(|(member, score)| {
            let position = Position::of_score(score);
            area.distance(position).map(|distance| Found { member, score, position, distance })
        });
        let count = self.count.unwrap_or(usize::MAX);
        let mut found: Vec<Found<'_>> = inside.take(if self.any { count } else { usize::MAX }).collect();
        // The nearest members, unless any will do.
        match self.ascending.or((self.count.is_some() && !self.any).then_some(true)) {
            Some(true) => found.sort_by(|one, other| one.distance.total_cmp(&other.distance)),
            Some(false) => found.sort_by(|one, other| other.distance.total_cmp(&one.distance)),
            None => {}
        }
        found.truncate(count);
        found
    }

    fn reply(&self, out: &mut ReplyBuf) {
        if out.is_muted() {
            return;
        }
        let found = self.run(out.meter());
        let details = [self.with_distance, self.with_hash, self.with_position].iter().filter(|with| **with).count();
        out.array(found.len());
        for Found { member, score, position, distance } in found {
            if details > 0 {
                out.array(1 + details);
            }
            out.bulk(member);
            if self.with_distance {
                out.bulk(distance_in(distance, self.unit).as_bytes());
            }
            if self.with_hash {
                out.int(score as i64);
            }
            if self.with_position {
                position.reply(out);
            }
        }
    }
}

pub(super) fn read<const FORM: usize>(
    cx: &ReadCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    Search::parse(args, &FORMS[FORM], cx.group().level, |key| cx.collection::<ZSet>(key))?.reply(out);
    Ok(())
}

pub(super) fn write<const FORM: usize>(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let search = Search::parse(args, &FORMS[FORM], cx.group().level, |key| cx.collection::<ZSet>(key))?;
    let Some(destination) = search.destination else {
        // A script pays for the members that it visits, and for its reply.
        let bytes = if out.meter().is_limited() { 0 } else { search.candidates().saturating_mul(ELEMENT) };
        if bytes > cx.memory_left() {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }

        let read_reply = cx.begin_read_reply(out);
        search.reply(out);
        let has_fit = cx.end_read_reply(read_reply, out);
        return cx.reserve(bytes).and(has_fit);
    };
    let score = |found: &Found<'_>| if search.store_distance { found.distance / search.unit } else { found.score };
    let entries: Vec<(&[u8], f64)> = search.run(out.meter()).iter().map(|found| (found.member, score(found))).collect();
    let name = if FORM == SEARCH_STORE { "geosearchstore" } else { "georadiusstore" };
    Stored::of(cx, &entries, out.meter())?.put(cx, destination, event(name), out)
}

/// The estimated work of a call.
pub(super) fn steps<const FORM: usize>(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let set = |key: &[u8]| Ok(seen(view, db, key));
    let search = Search::parse(&mut Args::new(args, 1), &FORMS[FORM], view.level(), set);
    search.map_or(0, |search| search.steps())
}
