//! Positions on the earth, and the scores that encode them.
//!
//! The map is a grid of 2^26 by 2^26 cells. A score interleaves the bits of a column and a row, so the scores of a
//! square of cells are one range. Like Redis, the map ends where a square web map does.

use std::f64::consts::PI;

/// The earth's radius in metres.
pub(super) const RADIUS: f64 = 6_372_797.560_856;

/// The bits of a column and of a row in a score.
pub(super) const BITS: u32 = 26;

/// A range of coordinates in degrees, divided into cells.
#[derive(Clone, Copy)]
pub(super) struct Axis {
    pub(super) min: f64,
    pub(super) max: f64,
}

pub(super) const LONGITUDES: Axis = Axis { min: -180.0, max: 180.0 };
pub(super) const LATITUDES: Axis = Axis { min: -85.051_128_78, max: 85.051_128_78 };

impl Axis {
    pub(super) fn contains(self, coordinate: f64) -> bool {
        (self.min..=self.max).contains(&coordinate)
    }

    /// The cell of a coordinate, if the axis has 2^`bits` cells. The maximum lies after the last cell.
    pub(super) fn cell(self, coordinate: f64, bits: u32) -> u32 {
        ((coordinate - self.min) / (self.max - self.min) * f64::from(1 << bits)) as u32
    }

    /// The lower end of a cell, which may lie outside the axis.
    pub(super) fn edge(self, cell: f64, bits: u32) -> f64 {
        self.min + cell / f64::from(1 << bits) * (self.max - self.min)
    }

    /// The middle of a cell.
    fn middle(self, cell: u32) -> f64 {
        let cell = f64::from(cell);
        ((self.edge(cell, BITS) + self.edge(cell + 1.0, BITS)) / 2.0).clamp(self.min, self.max)
    }
}

/// Steps that move the bits of a number apart.
const SPREAD: [(u32, u64); 5] = [
    (16, 0x0000_ffff_0000_ffff),
    (8, 0x00ff_00ff_00ff_00ff),
    (4, 0x0f0f_0f0f_0f0f_0f0f),
    (2, 0x3333_3333_3333_3333),
    (1, 0x5555_5555_5555_5555),
];

/// Interleaves the bits of a column and a row, beginning with the row's lowest.
pub(super) fn interleave(column: u32, row: u32) -> u64 {
    let spread = |n: u32| SPREAD.iter().fold(u64::from(n), |n, (by, mask)| (n | n << by) & mask);
    spread(column) << 1 | spread(row)
}

/// Every second bit, from the lowest on.
fn gather(bits: u64) -> u32 {
    SPREAD.iter().rev().fold(bits, |n, (by, mask)| {
        let n = n & mask;
        n | n >> by
    }) as u32
}

/// A position in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Position {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Position {
    pub(super) fn to_score(self) -> f64 {
        interleave(LONGITUDES.cell(self.longitude, BITS), LATITUDES.cell(self.latitude, BITS)) as f64
    }

    /// The position of a score, which may come from ZADD.
    pub(super) fn of_score(score: f64) -> Self {
        /// 2^63.
        const HALF: f64 = (1_u64 << 63) as f64;
        // As in Redis on x86-64, where the conversion wraps.
        let bits = match score {
            ..HALF => score as i64 as u64,
            _ if score < 2.0 * HALF => score as u64,
            _ => 0,
        };
        Self { longitude: LONGITUDES.middle(gather(bits >> 1)), latitude: LATITUDES.middle(gather(bits)) }
    }

    /// The distance in metres, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let radians = |degrees: f64| degrees * (PI / 180.0);
        let across = libm::sin((radians(other.longitude) - radians(self.longitude)) / 2.0);
        let (from, to) = (radians(self.latitude), radians(other.latitude));
        if across == 0.0 {
            return RADIUS * (to - from).abs();
        }
        let along = libm::sin((to - from) / 2.0);
        let square = along * along + libm::cos(from) * libm::cos(to) * across * across;
        // Rounding may exceed 1 on the opposite side of the earth.
        2.0 * RADIUS * libm::asin(square.sqrt().min(1.0))
    }

    /// The geohash as other systems know it: the map ends at the poles, and the last of 11 characters is always 0.
    pub(super) fn geohash(self) -> [u8; 11] {
        const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let row = Axis { min: -90.0, max: 90.0 }.cell(self.latitude, BITS);
        let bits = interleave(LONGITUDES.cell(self.longitude, BITS), row);
        std::array::from_fn(|at| match at {
            10 => b'0',
            _ => DIGITS[(bits >> (2 * BITS as usize - 5 * (at + 1)) & 31) as usize],
        })
    }
}
