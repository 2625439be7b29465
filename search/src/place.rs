//! Places on the earth, and the distances between them.

use crate::value::parse_number;

/// The radius that Redis assumes.
const EARTH_METERS: f64 = 6_372_797.560_856;
/// Redis accepts no place nearer to a pole.
const MAX_LATITUDE: f64 = 85.051_128_78;

/// A place, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Place {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
}

impl Place {
    /// `None` if a coordinate is out of range.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Self> {
        (longitude.abs() <= 180.0 && latitude.abs() <= MAX_LATITUDE).then_some(Self { longitude, latitude })
    }

    /// Parses a longitude and a latitude with a comma or a space between them.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        Self::parse_unchecked(text).and_then(|place| Self::new(place.longitude, place.latitude))
    }

    /// Like [`Place::parse`], but the coordinates may be out of range.
    pub(crate) fn parse_unchecked(text: &[u8]) -> Option<Self> {
        let text = text.trim_ascii();
        let gap = text.iter().position(|byte| *byte == b',').or_else(|| text.iter().position(|byte| *byte == b' '))?;
        Some(Self {
            longitude: parse_number(text[..gap].trim_ascii())?,
            latitude: parse_number(text[gap + 1..].trim_ascii())?,
        })
    }

    /// The distance on a great circle.
    pub(crate) fn meters_to(self, other: Self) -> f64 {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let parallels = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        let sum = haversine(other.latitude - self.latitude) + parallels * haversine(other.longitude - self.longitude);
        2.0 * EARTH_METERS * sum.sqrt().min(1.0).asin()
    }
}

/// The places within a distance of a center.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Circle {
    pub(crate) center: Place,
    pub(crate) meters: f64,
}

impl Circle {
    /// Its lowest and its highest latitude, with a margin for rounding.
    pub(crate) fn latitudes(self) -> (f64, f64) {
        let degrees = (self.meters / EARTH_METERS).to_degrees() + 1e-9;
        (self.center.latitude - degrees, self.center.latitude + degrees)
    }

    pub(crate) fn contains(self, place: Place) -> bool {
        self.center.meters_to(place) <= self.meters
    }
}

/// A unit of length.
#[derive(Clone, Copy)]
pub(crate) struct Unit {
    pub(crate) name: &'static str,
    pub(crate) meters: f64,
}

impl Unit {
    const ALL: [Self; 4] = [
        Self { name: "m", meters: 1.0 },
        Self { name: "km", meters: 1000.0 },
        Self { name: "mi", meters: 1609.34 },
        Self { name: "ft", meters: 0.3048 },
    ];

    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| name.eq_ignore_ascii_case(unit.name.as_bytes()))
    }
}

/// The meters in a unit of length.
pub(crate) fn meters_in(unit: &[u8]) -> Option<f64> {
    Unit::named(unit).map(|unit| unit.meters)
}
