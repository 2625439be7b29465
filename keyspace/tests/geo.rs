//! Searches on the map, compared with a plain filter over all members.

use std::f64::consts::PI;

use crate::common::Member;
use proptest::prelude::*;
use quorate_keyspace::commands;

const RADIUS: f64 = 6_372_797.560_856;
const NORTH: f64 = 85.051_128_78;

/// Longitude and latitude in degrees.
type Position = (f64, f64);

/// The distance in metres, along the straight line between two points of the sphere.
fn distance(one: Position, other: Position) -> f64 {
    let point = |(longitude, latitude): Position| {
        let (longitude, latitude) = (longitude * PI / 180.0, latitude * PI / 180.0);
        let ring = libm::cos(latitude);
        [ring * libm::cos(longitude), ring * libm::sin(longitude), libm::sin(latitude)]
    };
    let (one, other) = (point(one), point(other));
    let square: f64 = one.iter().zip(other).map(|(a, b)| (a - b) * (a - b)).sum();
    2.0 * RADIUS * libm::asin((square.sqrt() / 2.0).min(1.0))
}

#[derive(Clone, Copy, Debug)]
enum Shape {
    Circle(f64),
    Box(f64, f64),
}

impl Shape {
    /// How far a position lies inside the area, in metres; negative outside.
    fn depth(self, center: Position, at: Position) -> f64 {
        match self {
            Shape::Circle(radius) => radius - distance(center, at),
            Shape::Box(width, height) => {
                let across = width / 2.0 - distance((center.0, at.1), at);
                across.min(height / 2.0 - distance((at.0, center.1), at))
            }
        }
    }

    fn text(self) -> String {
        match self {
            Shape::Circle(radius) => format!("BYRADIUS {radius} m"),
            Shape::Box(width, height) => format!("BYBOX {width} {height} m"),
        }
    }
}

/// The whole map, and often its edges.
fn position() -> impl Strategy<Value = Position> {
    let longitude = prop_oneof![-180.0..180.0, 175.0..180.0, -180.0..-175.0, Just(180.0), Just(-180.0), Just(0.0)];
    let latitude = prop_oneof![-NORTH..NORTH, 80.0..NORTH, -NORTH..-80.0, Just(NORTH), Just(-NORTH), Just(0.0)];
    (longitude, latitude)
}

/// From a metre to more than the earth.
fn length() -> impl Strategy<Value = f64> {
    (0.0..7.7).prop_map(|power| libm::pow(10.0, power))
}

fn shape() -> impl Strategy<Value = Shape> {
    prop_oneof![length().prop_map(Shape::Circle), (length(), length()).prop_map(|(w, h)| Shape::Box(w, h))]
}

/// A position near the center, at this many lengths to the east and to the north.
fn near(center: Position, shape: Shape, east: f64, north: f64) -> Position {
    let (width, height) = match shape {
        Shape::Circle(radius) => (radius, radius),
        Shape::Box(width, height) => (width / 2.0, height / 2.0),
    };
    let degree = RADIUS * PI / 180.0;
    let latitude = (center.1 + north * height / degree).clamp(-NORTH, NORTH);
    let longitude = center.0 + east * width / degree / libm::cos(latitude * PI / 180.0);
    ((longitude + 180.0).rem_euclid(360.0) - 180.0, latitude)
}

/// The numbers in an array of names such as `m12`.
fn names(reply: &str) -> Vec<usize> {
    reply.split("\\r\\n").filter_map(|line| line.strip_prefix('m')?.parse().ok()).collect()
}

/// What GEOPOS returns for all members.
fn positions(member: &mut Member, count: usize) -> Vec<Position> {
    let names: Vec<String> = (0..count).map(|n| format!("m{n}")).collect();
    let reply = member.run(&format!("GEOPOS g {}", names.join(" ")));
    let lines: Vec<&str> = reply.split("\\r\\n").collect();
    let numbers = lines.windows(2).filter(|two| two[0].starts_with('$')).map(|two| two[1].parse().unwrap());
    let numbers: Vec<f64> = numbers.collect();
    numbers.chunks(2).map(|pair| (pair[0], pair[1])).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1500, ..ProptestConfig::default() })]

    #[test]
    fn a_search_finds_what_a_plain_filter_finds(
        center in position(),
        shape in shape(),
        offsets in prop::collection::vec((-1.5..1.5, -1.5..1.5), 1..60),
        others in prop::collection::vec(position(), 0..40),
        packed in any::<bool>(),
        count in 1..20_usize,
    ) {
        let mut member = Member::default();
        member.set("zset-max-listpack-entries", if packed { 128 } else { 0 });
        let given = offsets.iter().map(|&(east, north)| near(center, shape, east, north)).chain(others);
        let args: Vec<String> = given.enumerate().map(|(n, at)| format!("{} {} m{n}", at.0, at.1)).collect();
        member.run(&format!("GEOADD g {}", args.join(" ")));
        let positions = positions(&mut member, args.len());
        prop_assert_eq!(positions.len(), args.len());

        let search = format!("GEOSEARCH g FROMLONLAT {} {} {}", center.0, center.1, shape.text());
        let mut found = names(&member.run(&search));
        let in_order = names(&member.run(&format!("{search} ASC")));
        let any = names(&member.run(&format!("{search} COUNT {count} ANY")));
        prop_assert_eq!(&any, &found[..count.min(found.len())]);
        let nearest = names(&member.run(&format!("{search} COUNT {count}")));
        prop_assert_eq!(&nearest, &in_order[..count.min(found.len())]);
        let distances: Vec<f64> = in_order.iter().map(|n| distance(center, positions[*n])).collect();
        prop_assert!(distances.is_sorted_by(|one, next| *one <= next + 1.0), "{distances:?}");

        // Rounding decides within a centimetre of the border, and on the opposite side of the earth within a metre.
        let depths: Vec<f64> = positions.iter().map(|at| shape.depth(center, *at)).collect();
        let tolerance = |n: usize| if distance(center, positions[n]) > 2e7 { 1.0 } else { 0.01 };
        found.retain(|n| depths[*n].abs() > tolerance(*n));
        found.sort_unstable();
        let expected: Vec<usize> = (0..depths.len()).filter(|n| depths[*n] > tolerance(*n)).collect();
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn a_search_visits_only_members_near_the_area() {
    let mut member = Member::default();
    for row in 0..100 {
        let entry =
            |column| format!("{} {} {row}-{column}", f64::from(column) * 1.8 - 179.0, f64::from(row) * 1.7 - 84.5);
        member.run(&format!("GEOADD g {}", (0..200).map(entry).collect::<Vec<_>>().join(" ")));
    }
    let command = commands::lookup(b"geosearch").unwrap();
    let view = member.keyspace.view();
    let steps = |longitude: &str, latitude: &str, radius: &str| {
        let line = format!("GEOSEARCH g FROMLONLAT {longitude} {latitude} BYRADIUS {radius} km");
        let words = crate::common::words(&line);
        view.steps_of(0, command, &words.iter().map(Vec::as_slice).collect::<Vec<_>>())
    };
    assert_eq!(steps("0", "0", "30000"), 20_000);
    for (longitude, latitude) in [("15", "37"), ("0", "0"), ("180", "0"), ("-179.99", "-60"), ("100", "85")] {
        let steps = steps(longitude, latitude, "200");
        assert!((1..1000).contains(&steps), "{steps} members visited near {longitude} {latitude}");
    }
}
