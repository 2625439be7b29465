//! `math`: the functions that depend on the C library or on chance. The others are Lua's own.

use crate::frame::{Error, Frame};
use crate::libs::Module;

/// The largest random number: 2^31 - 1.
const MAX: i64 = i32::MAX as i64;

pub const MODULE: Module = Module {
    name: "math",
    functions: &[
        ("acos", |frame| apply(frame, libm::acos)),
        ("asin", |frame| apply(frame, libm::asin)),
        ("atan", |frame| apply(frame, libm::atan)),
        ("atan2", |frame| apply_to_two(frame, libm::atan2)),
        ("cos", |frame| apply(frame, libm::cos)),
        ("cosh", |frame| apply(frame, libm::cosh)),
        ("exp", |frame| apply(frame, libm::exp)),
        ("log", |frame| apply(frame, libm::log)),
        ("log10", |frame| apply(frame, libm::log10)),
        ("pow", |frame| apply_to_two(frame, libm::pow)),
        ("random", random),
        ("randomseed", seed),
        ("sin", |frame| apply(frame, libm::sin)),
        ("sinh", |frame| apply(frame, libm::sinh)),
        ("tan", |frame| apply(frame, libm::tan)),
        ("tanh", |frame| apply(frame, libm::tanh)),
    ],
    complete: None,
};

fn apply(frame: &mut Frame, function: fn(f64) -> f64) -> Result<usize, Error> {
    let number = frame.number(1)?;
    // The sine of a large angle needs many digits of pi.
    frame.measure(if number.abs() > 1e6 { 100 } else { 0 })?;
    let result = function(number);
    frame.push_number(result)?;
    Ok(1)
}

fn apply_to_two(frame: &mut Frame, function: fn(f64, f64) -> f64) -> Result<usize, Error> {
    // The second argument first: that decides which of two wrong ones is reported.
    let second = frame.number(2)?;
    let result = function(frame.number(1)?, second);
    frame.push_number(result)?;
    Ok(1)
}

/// The state of the generator after `math.randomseed(seed)`.
pub fn seeded(seed: u32) -> u64 {
    u64::from(seed) << 16 | 0x330e
}

/// The generator of Redis, which is that of `lrand48`: 48 bits of state, of which the first 31 are the number.
fn next(state: &mut u64) -> i64 {
    *state = state.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & 0xffff_ffff_ffff;
    (*state >> 17) as i64
}

fn seed(frame: &mut Frame) -> Result<usize, Error> {
    let seed = frame.integer(1)? as u32;
    frame.context().random = seeded(seed);
    Ok(0)
}

fn random(frame: &mut Frame) -> Result<usize, Error> {
    // Redis draws the number before it looks at the arguments.
    let fraction = (next(&mut frame.context().random) % MAX) as f64 / MAX as f64;
    // Bounds have 32 bits.
    let (low, high) = match frame.arguments() {
        0 => {
            frame.push_number(fraction)?;
            return Ok(1);
        }
        1 => (1, frame.integer(1)? as i32),
        2 => (frame.integer(1)? as i32, frame.integer(2)? as i32),
        _ => return Err("wrong number of arguments".into()),
    };
    if low > high {
        return Err(Error::Argument(frame.arguments(), "interval is empty".into()));
    }
    let count = high.wrapping_sub(low).wrapping_add(1);
    frame.push_number((fraction * f64::from(count)).floor() + f64::from(low))?;
    Ok(1)
}
