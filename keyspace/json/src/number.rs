//! Numbers, and the shorter floats in which RedisJSON can keep an array.

/// A number as arithmetic sees it. An integer beyond `i64` counts as a float.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// Without a fraction or an exponent.
    Int(i64),
    /// Finite.
    Float(f64),
}

impl Number {
    /// `None` for the canonical text of anything else.
    pub fn of(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text.get(..text.len().min(64))?).ok()?;
        text.parse().map(Self::Int).ok().or_else(|| text.parse().map(Self::Float).ok())
    }

    /// The nearest float.
    pub fn to_float(self) -> f64 {
        match self {
            Self::Int(int) => int as f64,
            Self::Float(float) => float,
        }
    }

    /// Appends its canonical text.
    pub fn put(self, out: &mut Vec<u8>) {
        match self {
            Self::Int(int) => out.extend_from_slice(int.to_string().as_bytes()),
            Self::Float(float) => out.extend_from_slice(ryu::Buffer::new().format_finite(float).as_bytes()),
        }
    }
}

/// A format of floats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are the usual names")]
pub enum Precision {
    F16,
    BF16,
    F32,
    F64,
}

impl Precision {
    /// The bits of its fraction, and its highest exponent.
    fn bits(self) -> (i32, i32) {
        match self {
            Self::F16 => (10, 15),
            Self::BF16 => (7, 127),
            Self::F32 => (23, 127),
            Self::F64 => (52, 1023),
        }
    }

    pub(crate) fn decode(self, bits: u64) -> f64 {
        match self {
            Self::F16 if bits & 0x7c00 == 0x7c00 => f64::NAN,
            Self::F16 => {
                libm::scalbn(f32::from_bits(((bits & 0x8000) << 16 | (bits & 0x7fff) << 13) as u32).into(), 112)
            }
            Self::BF16 => f32::from_bits((bits << 16) as u32).into(),
            Self::F32 => f32::from_bits(bits as u32).into(),
            Self::F64 => f64::from_bits(bits),
        }
    }

    fn round(self, value: f64) -> Option<f64> {
        let (fraction, highest) = self.bits();
        let unit = libm::ilogb(value).clamp(1 - highest, highest) - fraction;
        let rounded = libm::scalbn(libm::rint(libm::scalbn(value, -unit)), unit);
        (rounded.is_finite() && libm::ilogb(rounded) <= highest).then_some(rounded)
    }

    /// The number with the fewest digits that this format cannot tell from `value`. `None` if it is out of range.
    pub(crate) fn shortest(self, value: f64) -> Option<Number> {
        let rounded = self.round(value)?;
        let with_digits =
            |digits| format!("{rounded:.digits$e}").parse().ok().filter(|near| self.round(*near) == Some(rounded));
        Some(Number::Float(match self {
            Self::F64 => rounded,
            Self::F32 => ryu::Buffer::new().format_finite(rounded as f32).parse().ok()?,
            Self::F16 | Self::BF16 => (0..6).find_map(with_digits)?,
        }))
    }
}
