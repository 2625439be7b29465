//! Commands on positions: sorted sets whose scores are points on a map.

mod area;
mod polygon;
mod position;
mod search;

use self::position::{LATITUDES, LONGITUDES, Position};
use super::update::{Options, add};
use super::{KEY, event};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::spec::{
    Arg, Begin, Command, Deprecated, Group, Handler, KeySpec, Keywords, Meta, Record, Work, acl, flag, key,
};
use crate::types::zset::ZSet;

const NO_MEMBER: CmdError = CmdError::fixed("ERR could not decode requested zset member");

/// Units with their length in metres.
const UNITS: [(&str, f64); 4] = [("M", 1.0), ("KM", 1000.0), ("FT", 0.3048), ("MI", 1609.34)];

fn unit(arg: &[u8]) -> Result<f64, CmdError> {
    let found = UNITS.iter().find(|(name, _)| is(arg, name)).map(|(_, metres)| *metres);
    found.ok_or(CmdError::fixed("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

fn number_or(arg: &[u8], error: &'static str) -> Result<f64, CmdError> {
    number::parse_double(arg).ok_or(CmdError::fixed(error))
}

/// Takes a longitude and a latitude.
fn position(args: &mut Args<'_>) -> Result<Position, CmdError> {
    let mut coordinate = || number::parse_double(args.next()?).ok_or(CmdError::NOT_FLOAT);
    let (longitude, latitude) = (coordinate()?, coordinate()?);
    if !LONGITUDES.contains(longitude) || !LATITUDES.contains(latitude) {
        return Err(CmdError::new(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}")));
    }
    Ok(Position { longitude, latitude })
}

/// A distance in metres as replies show it, in a unit of this length.
fn distance_in(metres: f64, unit: f64) -> String {
    let parts = (metres / unit * 10_000.0).round_ties_even() as u64;
    format!("{}.{:04}", parts / 10_000, parts % 10_000)
}

impl Position {
    fn reply(self, out: &mut ReplyBuf) {
        out.array(2);
        out.decimal(self.longitude);
        out.decimal(self.latitude);
    }
}

fn geoadd(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let mut options = Options::default();
    options.parse(args, &["NX", "XX", "CH"]);
    if args.is_empty() || !args.remaining().is_multiple_of(3) || options.new && options.existing {
        return Err(CmdError::SYNTAX);
    }
    let mut entries = Vec::with_capacity(args.remaining() / 3);
    while !args.is_empty() {
        let score = position(args)?.to_score();
        entries.push((args.next()?, score));
    }
    add(cx, key, options, &entries, out)
}

/// Replies with something for the position of each member, or with null.
fn each(
    cx: &ReadCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    reply: fn(Option<Position>, &mut ReplyBuf),
) -> Result<(), CmdError> {
    let set = cx.collection::<ZSet>(args.next()?)?;
    out.array(args.remaining());
    args.rest().iter().for_each(|member| reply(set.and_then(|set| set.get(member)).map(Position::of_score), out));
    Ok(())
}

fn geopos(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    each(cx, args, out, |position, out| match position {
        Some(position) => position.reply(out),
        None => out.null_array(),
    })
}

fn geohash(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    each(cx, args, out, |position, out| {
        out.bulk_or_null(position.map(Position::geohash).as_ref().map(|hash| &hash[..]))
    })
}

fn geodist(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, from, to) = (args.next()?, args.next()?, args.next()?);
    if args.remaining() > 1 {
        return Err(CmdError::SYNTAX);
    }
    let unit = args.optional().map_or(Ok(1.0), unit)?;
    let set = cx.collection::<ZSet>(key)?;
    let position = |member| set.and_then(|set| set.get(member)).map(Position::of_score);
    match position(from).zip(position(to)) {
        Some((from, to)) => out.bulk(distance_in(from.distance(to), unit).as_bytes()),
        None => out.null(),
    }
    Ok(())
}

const LONGITUDE: Arg = Arg::double("longitude");
const LATITUDE: Arg = Arg::double("latitude");
const RADIUS: Arg = Arg::double("radius");
const MEMBER: Arg = Arg::string("member");
const UNIT: Arg =
    Arg::one_of("unit", &[Arg::word("m", "m"), Arg::word("km", "km"), Arg::word("ft", "ft"), Arg::word("mi", "mi")]);
const CONDITION: &[Arg] = &[Arg::word("nx", "NX"), Arg::word("xx", "XX")];

const WITH_COORD: Arg = Arg::word("withcoord", "WITHCOORD").optional();
const WITH_DIST: Arg = Arg::word("withdist", "WITHDIST").optional();
const WITH_HASH: Arg = Arg::word("withhash", "WITHHASH").optional();
const ORDER: Arg = Arg::one_of("order", &[Arg::word("asc", "ASC"), Arg::word("desc", "DESC")]).optional();
const COUNT: Arg = Arg::int("count").token("COUNT");
const ANY: Arg = Arg::word("any", "ANY").optional();
const LIMIT: Arg = Arg::block("count-block", &[COUNT, ANY]).optional();
/// [`LIMIT`] for commands that are older than ANY.
const LIMIT_SINCE: Arg = Arg::block("count-block", &[COUNT, ANY.since("6.2.0")]).optional();
const STORE: Arg = Arg::one_of(
    "store",
    &[
        Arg::key("storekey", 1).display("key").token("STORE"),
        Arg::key("storedistkey", 2).display("key").token("STOREDIST"),
    ],
)
.optional();

const FROM: Arg = Arg::one_of(
    "from",
    &[MEMBER.token("FROMMEMBER"), Arg::block("fromlonlat", &[LONGITUDE, LATITUDE]).token("FROMLONLAT")],
);
const POLYGON: Arg = Arg::block(
    "polygon",
    &[Arg::int("num-vertices").token("BYPOLYGON"), Arg::block("vertices", &[LONGITUDE, LATITUDE]).multiple()],
);
const AREA: Arg = Arg::one_of("area", &[Arg::block("around", &[FROM, BY]), POLYGON.since("9.0.0")]);
const POLYGONS: (&str, &str) = ("9.0.0", "Accepts `BYPOLYGON`, as Valkey does.");
const BY: Arg = Arg::one_of(
    "by",
    &[
        Arg::block("circle", &[RADIUS.token("BYRADIUS"), UNIT]),
        Arg::block("box", &[Arg::double("width").token("BYBOX"), Arg::double("height"), UNIT]),
    ],
);

const READ: &[KeySpec] = &[KeySpec::one(key::RO | key::ACCESS)];

/// The source, and the destination after STORE or STOREDIST, which come at this argument or later.
const fn stored_from(at: i32) -> [KeySpec; 3] {
    const fn behind(word: &'static str, at: i32) -> KeySpec {
        KeySpec { begin: Begin::Keyword(word, at), ..KeySpec::one(key::OW | key::UPDATE) }
    }
    [KeySpec::one(key::RO | key::ACCESS), behind("STORE", at), behind("STOREDIST", at)]
}

const UPPER_CASE: (&str, &str) = ("7.0.0", "Accepts units in upper case.");

const fn geo(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::Geo, acl: acl::GEO, level: level::COLLECTIONS, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// A command that searches an area.
const fn searching(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let complexity = "O(log(N)+M) for a sorted set of N members, M of them near the area";
    geo(name, arity, handler, Meta { complexity, ..meta })
}

/// A command that GEOSEARCH replaces.
const fn replaced(replaced_by: &'static str, meta: Meta) -> Meta {
    Meta { deprecated: Some(Deprecated { since: "6.2.0", replaced_by }), ..meta }
}

/// The commands on positions.
pub static COMMANDS: &[Command<Handler>] = &[
    geo(
        "geoadd",
        -5,
        Handler::Write(geoadd),
        Meta {
            summary: "Adds members with their positions to a sorted set, or changes their positions.",
            since: "3.2.0",
            complexity: "O(log(N)) for each member, for a sorted set of N members",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE)],
            args: &[
                KEY,
                Arg::one_of("condition", CONDITION).optional().since("6.2.0"),
                Arg::word("change", "CH").optional().since("6.2.0"),
                Arg::block("data", &[LONGITUDE, LATITUDE, MEMBER]).multiple(),
            ],
            history: &[("6.2.0", "Accepts `CH`, `NX` and `XX`.")],
            ..Meta::BASE
        },
    ),
    geo(
        "geodist",
        -4,
        Handler::Read(geodist),
        Meta {
            summary: "Returns the distance between two members.",
            since: "3.2.0",
            keys: READ,
            args: &[KEY, Arg::string("member1"), Arg::string("member2"), UNIT.optional()],
            ..Meta::BASE
        },
    ),
    geo(
        "geohash",
        -2,
        Handler::Read(geohash),
        Meta {
            summary: "Returns the positions of members as geohashes.",
            since: "3.2.0",
            complexity: "O(1) for each member",
            work: Work::Arguments,
            keys: READ,
            args: &[KEY, MEMBER.optional().multiple()],
            ..Meta::BASE
        },
    ),
    geo(
        "geopos",
        -2,
        Handler::Read(geopos),
        Meta {
            summary: "Returns the longitudes and latitudes of members.",
            since: "3.2.0",
            complexity: "O(1) for each member",
            work: Work::Arguments,
            keys: READ,
            args: &[KEY, MEMBER.optional().multiple()],
            ..Meta::BASE
        },
    ),
    searching(
        "georadius",
        -6,
        Handler::Write(search::write::<{ search::RADIUS }>),
        replaced(
            "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` argument",
            Meta {
                summary: "Returns or stores the members within a distance from a position.",
                since: "3.2.0",
                work: Work::Of(search::steps::<{ search::RADIUS }>),
                flags: flag::DENYOOM | flag::RETURNS_VALUE,
                keys: &stored_from(6),
                args: &[
                    KEY,
                    LONGITUDE,
                    LATITUDE,
                    RADIUS,
                    UNIT,
                    WITH_COORD,
                    WITH_DIST,
                    WITH_HASH,
                    LIMIT_SINCE,
                    ORDER,
                    STORE,
                ],
                history: &[("6.2.0", "Accepts `ANY` after `COUNT`."), UPPER_CASE],
                keywords: Keywords::Repeated,
                record: Record::Destinations,
                ..Meta::BASE
            },
        ),
    ),
    searching(
        "georadius_ro",
        -6,
        Handler::Read(search::read::<{ search::RADIUS_RO }>),
        replaced(
            "`GEOSEARCH` with the `BYRADIUS` argument",
            Meta {
                summary: "Returns the members within a distance from a position.",
                since: "3.2.10",
                work: Work::Of(search::steps::<{ search::RADIUS_RO }>),
                keys: READ,
                args: &[KEY, LONGITUDE, LATITUDE, RADIUS, UNIT, WITH_COORD, WITH_DIST, WITH_HASH, LIMIT_SINCE, ORDER],
                history: &[("6.2.0", "Accepts `ANY` after `COUNT`.")],
                ..Meta::BASE
            },
        ),
    ),
    searching(
        "georadiusbymember",
        -5,
        Handler::Write(search::write::<{ search::MEMBER }>),
        replaced(
            "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` and `FROMMEMBER` arguments",
            Meta {
                summary: "Returns or stores the members within a distance from a member.",
                since: "3.2.0",
                work: Work::Of(search::steps::<{ search::MEMBER }>),
                flags: flag::DENYOOM | flag::RETURNS_VALUE,
                keys: &stored_from(5),
                args: &[KEY, MEMBER, RADIUS, UNIT, WITH_COORD, WITH_DIST, WITH_HASH, LIMIT, ORDER, STORE],
                history: &[UPPER_CASE],
                keywords: Keywords::Repeated,
                record: Record::Destinations,
                ..Meta::BASE
            },
        ),
    ),
    searching(
        "georadiusbymember_ro",
        -5,
        Handler::Read(search::read::<{ search::MEMBER_RO }>),
        replaced(
            "`GEOSEARCH` with the `BYRADIUS` and `FROMMEMBER` arguments",
            Meta {
                summary: "Returns the members within a distance from a member.",
                since: "3.2.10",
                work: Work::Of(search::steps::<{ search::MEMBER_RO }>),
                keys: READ,
                args: &[KEY, MEMBER, RADIUS, UNIT, WITH_COORD, WITH_DIST, WITH_HASH, LIMIT, ORDER],
                ..Meta::BASE
            },
        ),
    ),
    searching(
        "geosearch",
        -7,
        Handler::Read(search::read::<{ search::SEARCH }>),
        Meta {
            summary: "Returns the members in a circle, a box or a polygon.",
            since: "6.2.0",
            work: Work::Of(search::steps::<{ search::SEARCH }>),
            keys: READ,
            args: &[KEY, AREA, ORDER, LIMIT, WITH_COORD, WITH_DIST, WITH_HASH],
            history: &[UPPER_CASE, POLYGONS],
            ..Meta::BASE
        },
    ),
    searching(
        "geosearchstore",
        -8,
        Handler::Write(search::write::<{ search::SEARCH_STORE }>),
        Meta {
            summary: "Stores the members in a circle, a box or a polygon in another key.",
            since: "6.2.0",
            work: Work::Of(search::steps::<{ search::SEARCH_STORE }>),
            flags: flag::DENYOOM,
            keys: &[KeySpec::one(key::OW | key::UPDATE), KeySpec::at(2, key::RO | key::ACCESS)],
            args: &[
                Arg::key("destination", 0),
                Arg::key("source", 1),
                AREA,
                ORDER,
                LIMIT,
                Arg::word("storedist", "STOREDIST").optional(),
            ],
            history: &[UPPER_CASE, POLYGONS],
            ..Meta::BASE
        },
    ),
];
