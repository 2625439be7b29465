//! Converts vectors of any element type to the form that an index keeps: `f32`, and for the cosine, with a length of 1.

use quorate_keyspace::schema::{Element, Metric, VectorSpec};

/// Decodes the little-endian elements of a hash's field, or of a query's parameter.
pub(crate) fn decode(spec: &VectorSpec, bytes: &[u8]) -> Result<Vec<f32>, &'static str> {
    fn each<const N: usize>(bytes: &[u8], convert: fn([u8; N]) -> f32) -> Vec<f32> {
        bytes.as_chunks().0.iter().copied().map(convert).collect()
    }

    if bytes.len() != spec.dimensions * spec.element.bytes() {
        return Err("its size does not match the type and the dimensions of the field");
    }
    let vector = match spec.element {
        Element::Float32 => each(bytes, f32::from_le_bytes),
        Element::Float64 => each(bytes, |bytes| f64::from_le_bytes(bytes) as f32),
        Element::BFloat16 => each(bytes, |[low, high]| f32::from_le_bytes([0, 0, low, high])),
        Element::Float16 => each(bytes, |bytes| from_half(u16::from_le_bytes(bytes))),
        Element::Int8 => each(bytes, |[byte]| byte.cast_signed().into()),
        Element::Uint8 => each(bytes, |[byte]| byte.into()),
    };
    prepare(spec, vector)
}

/// Checks a vector, and scales it if the metric ignores lengths.
pub(crate) fn prepare(spec: &VectorSpec, mut vector: Vec<f32>) -> Result<Vec<f32>, &'static str> {
    if vector.len() != spec.dimensions {
        return Err("its length does not match the dimensions of the field");
    }
    if !vector.iter().all(|element| element.is_finite()) {
        return Err("one of its elements is no finite number");
    }

    if spec.metric == Metric::Cosine {
        let length = vector.iter().map(|element| f64::from(*element).powi(2)).sum::<f64>().sqrt();
        // A vector of zeros stays, and has the distance 1 to every vector.
        if length > 0.0 {
            vector.iter_mut().for_each(|element| *element = (f64::from(*element) / length) as f32);
        }
    }
    Ok(vector)
}

/// Converts an IEEE 754 number of 16 bits.
fn from_half(bits: u16) -> f32 {
    const EXPONENT: u32 = 0x7c00;
    /// The exponents of the two formats have the biases 127 and 15.
    const SCALE: f32 = (1_u128 << (127 - 15)) as f32;

    let bits = u32::from(bits);
    if bits & EXPONENT == EXPONENT {
        return f32::NAN;
    }
    f32::from_bits((bits & 0x8000) << 16 | (bits & 0x7fff) << 13) * SCALE
}
