//! The area of a search, and the ranges of scores that cover it.

use std::f64::consts::FRAC_PI_2;
use std::ops::Range;

use super::polygon::Polygon;
use super::position::{Axis, BITS, LATITUDES, LONGITUDES, Position, RADIUS, interleave};

/// The extent of an area in metres.
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
    Polygon(Polygon),
}

/// An area around a position.
#[derive(Clone, Copy)]
pub(super) struct Area<'a> {
    pub(super) center: Position,
    pub(super) shape: &'a Shape,
}

/// The part of an axis that an area touches.
struct Span {
    axis: Axis,
    center: f64,
    /// Longitudes may exceed the axis: the area then crosses the date line.
    from: f64,
    to: f64,
}

impl Span {
    fn cell(&self, bits: u32) -> u32 {
        self.axis.cell(self.center, bits).min((1 << bits) - 1)
    }

    /// Whether the area touches the cells at this offset from the center's cell, or cells beyond.
    fn reaches(&self, offset: i32, bits: u32) -> bool {
        let cell = f64::from(self.cell(bits)) + f64::from(offset);
        match offset {
            ..0 => self.from < self.axis.edge(cell + 1.0, bits),
            0 => true,
            1.. => self.to > self.axis.edge(cell, bits),
        }
    }

    /// Whether the center's cell and its two neighbours cover the span.
    fn is_covered(&self, bits: u32) -> bool {
        !self.reaches(-2, bits) && !self.reaches(2, bits)
    }

    fn is_at_margin(&self, bits: u32) -> bool {
        [0, (1 << bits) - 1].contains(&self.cell(bits))
    }
}

/// The center's cell and its neighbours as steps to the east and to the north, in the order in which Redis searches
/// them.
const CELLS: [(i32, i32); 9] = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

impl Area<'_> {
    /// The distance from the center in metres, if the position is in the area.
    pub(super) fn distance(&self, to: Position) -> Option<f64> {
        let distance = || self.center.distance(to);
        match *self.shape {
            Shape::Polygon(ref polygon) => polygon.contains(to).then(distance),
            Shape::Circle { radius } => Some(distance()).filter(|distance| *distance <= radius),
            Shape::Box { width, height } => {
                let along = Position { longitude: to.longitude, ..self.center };
                let across = Position { latitude: to.latitude, ..self.center };
                let is_inside = along.distance(to) <= height / 2.0 && across.distance(to) <= width / 2.0;
                is_inside.then(distance)
            }
        }
    }

    /// The distance to the farthest point.
    fn radius(&self) -> f64 {
        match *self.shape {
            Shape::Circle { radius } => radius,
            Shape::Box { width, height } => {
                let (width, height) = (width / 2.0, height / 2.0);
                (width * width + height * height).sqrt()
            }
            Shape::Polygon(ref polygon) => polygon.radius(self.center),
        }
    }

    /// The longitudes and latitudes of the area.
    fn spans(&self) -> [Span; 2] {
        let Position { longitude, latitude } = self.center;
        // From the center to the edge.
        let (width, height) = match *self.shape {
            Shape::Circle { radius } => (radius, radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0),
            Shape::Polygon(Polygon { south_west: from, north_east: to, .. }) => {
                return [
                    Span { axis: LONGITUDES, center: longitude, from: from.longitude, to: to.longitude },
                    Span { axis: LATITUDES, center: latitude, from: from.latitude, to: to.latitude },
                ];
            }
        };
        let along = (height / RADIUS).to_degrees();
        // Meridians are closest at the latitude next to a pole.
        let widest = (latitude.abs() + along).min(LATITUDES.max).to_radians();
        let sine = libm::sin((width / RADIUS / 2.0).min(FRAC_PI_2)) / libm::cos(widest);
        let across = 2.0 * libm::asin(sine.min(1.0)).to_degrees();
        let (south, north) = ((latitude - along).max(LATITUDES.min), (latitude + along).min(LATITUDES.max));
        [
            Span { axis: LONGITUDES, center: longitude, from: longitude - across, to: longitude + across },
            Span { axis: LATITUDES, center: latitude, from: south, to: north },
        ]
    }

    /// The size of the cells to search: each axis has 2^bits of them.
    ///
    /// Redis' rule, because the order of the results depends on it. Where Redis would miss members, the cells are
    /// larger.
    fn bits(&self, spans: &[Span; 2]) -> u32 {
        /// A quarter of the equator's length on a Mercator map.
        const QUARTER: f64 = 20_037_726.37;
        let radius = self.radius();
        let halvings = (0..=BITS + 4).find(|halvings| radius * f64::from(1_u32 << halvings) >= QUARTER);
        let near_pole = [66.0, 80.0].iter().filter(|latitude| self.center.latitude.abs() > **latitude).count();
        // With one bit less than a score has, all bounds are exact: a score at the edge of the map has 54 bits.
        let bits = halvings.unwrap_or(BITS + 4).saturating_sub(1 + near_pole as u32).clamp(1, BITS - 1);
        let is_tight = spans.iter().any(|span| span.is_at_margin(bits) || !span.is_covered(bits));
        let covering =
            (1..=bits - u32::from(is_tight)).rev().find(|bits| spans.iter().all(|span| span.is_covered(*bits)));
        covering.unwrap_or(1)
    }

    /// Ranges of scores that contain all members in the area, and others near it.
    pub(super) fn scores(&self) -> Vec<Range<f64>> {
        let spans = self.spans();
        let bits = self.bits(&spans);
        let count = 1 << bits;
        let [column, row] = spans.each_ref().map(|span| span.cell(bits));
        let mut cells = Vec::with_capacity(CELLS.len());
        for (east, north) in CELLS {
            let cell = (column.wrapping_add_signed(east) % count, row.wrapping_add_signed(north) % count);
            if spans[0].reaches(east, bits) && spans[1].reaches(north, bits) && !cells.contains(&cell) {
                cells.push(cell);
            }
        }
        // The maxima of both axes are cells of their own.
        let behind = |cell: u32| if cell + 1 == count { cell..=count } else { cell..=cell };
        for (column, row) in cells.clone() {
            let others = behind(column).flat_map(|column| behind(row).map(move |row| (column, row)));
            cells.extend(others.skip(1));
        }
        let start = |cell: u64| (cell << (2 * (BITS - bits))) as f64;
        cells
            .into_iter()
            .map(|(column, row)| interleave(column, row))
            .map(|cell| start(cell)..start(cell + 1))
            .collect()
    }
}
