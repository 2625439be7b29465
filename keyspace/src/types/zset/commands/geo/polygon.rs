//! The polygon of a search. As in Valkey, its edges are straight on a map of longitudes and latitudes, and never cross
//! longitude 180.

use super::position::Position;

/// A polygon with at least three vertices. Its edges may cross each other.
pub(super) struct Polygon {
    vertices: Vec<Position>,
    /// The corners of the smallest box around it.
    pub(super) south_west: Position,
    pub(super) north_east: Position,
}

impl Polygon {
    pub(super) fn new(vertices: Vec<Position>) -> Self {
        let corner = |choose: fn(f64, f64) -> f64| {
            vertices.iter().fold(vertices[0], |corner, vertex| Position {
                longitude: choose(corner.longitude, vertex.longitude),
                latitude: choose(corner.latitude, vertex.latitude),
            })
        };
        let (south_west, north_east) = (corner(f64::min), corner(f64::max));
        Self { vertices, south_west, north_east }
    }

    /// The steps of work to test one position.
    pub(super) fn steps(&self) -> u64 {
        const EDGES_PER_STEP: usize = 32;
        self.vertices.len().div_ceil(EDGES_PER_STEP) as u64
    }

    /// The position from which distances count: the mean of the vertices in space, projected onto the earth.
    pub(super) fn center(&self) -> Position {
        let (mut x, mut y, mut z) = (0.0, 0.0, 0.0);
        for vertex in &self.vertices {
            let (longitude, latitude) = (vertex.longitude.to_radians(), vertex.latitude.to_radians());
            x += libm::cos(latitude) * libm::cos(longitude);
            y += libm::cos(latitude) * libm::sin(longitude);
            z += libm::sin(latitude);
        }
        let from_axis = f64::sqrt(x * x + y * y);
        Position { longitude: libm::atan2(y, x).to_degrees(), latitude: libm::atan2(z, from_axis).to_degrees() }
    }

    /// The distance in metres from a position to the farthest corner of the box around the polygon.
    pub(super) fn radius(&self, center: Position) -> f64 {
        let (low, high) = (self.south_west, self.north_east);
        let corners =
            [low, high, Position { latitude: high.latitude, ..low }, Position { latitude: low.latitude, ..high }];
        corners.into_iter().map(|corner| center.distance(corner)).fold(0.0, f64::max)
    }

    /// A position is inside if an odd number of edges pass east of it.
    pub(super) fn contains(&self, position: Position) -> bool {
        let Position { longitude, latitude } = position;
        let passes_east = |(from, to): &(&Position, &Position)| {
            let (width, height) = (to.longitude - from.longitude, to.latitude - from.latitude);
            (from.latitude > latitude) != (to.latitude > latitude)
                && longitude < width * (latitude - from.latitude) / height + from.longitude
        };
        let before = self.vertices.last().into_iter().chain(&self.vertices);
        self.vertices.iter().zip(before).filter(passes_east).count() % 2 == 1
    }
}
