//! The digits of doubles in replies.
//!
//! Redis 7.2 finds them with Grisu2 (Florian Loitsch, "Printing Floating-Point Numbers Quickly and Accurately with
//! Integers", 2010). For one double in some hundred the result is not the shortest one, or not the nearest, so Rust's
//! own formatting would differ from Redis'. This module uses integers only.

/// The exponent of the first power of ten in [`POWERS`], and the distance to the next.
const FIRST: i32 = -348;
const STEP: i32 = 8;

/// Powers of ten: the first 64 bits of each, rounded to the nearest.
#[rustfmt::skip]
static POWERS: [u64; 87] = [
    0xfa8fd5a0081c0288, 0xbaaee17fa23ebf76, 0x8b16fb203055ac76, 0xcf42894a5dce35ea, 0x9a6bb0aa55653b2d,
    0xe61acf033d1a45df, 0xab70fe17c79ac6ca, 0xff77b1fcbebcdc4f, 0xbe5691ef416bd60c, 0x8dd01fad907ffc3c,
    0xd3515c2831559a83, 0x9d71ac8fada6c9b5, 0xea9c227723ee8bcb, 0xaecc49914078536d, 0x823c12795db6ce57,
    0xc21094364dfb5637, 0x9096ea6f3848984f, 0xd77485cb25823ac7, 0xa086cfcd97bf97f4, 0xef340a98172aace5,
    0xb23867fb2a35b28e, 0x84c8d4dfd2c63f3b, 0xc5dd44271ad3cdba, 0x936b9fcebb25c996, 0xdbac6c247d62a584,
    0xa3ab66580d5fdaf6, 0xf3e2f893dec3f126, 0xb5b5ada8aaff80b8, 0x87625f056c7c4a8b, 0xc9bcff6034c13053,
    0x964e858c91ba2655, 0xdff9772470297ebd, 0xa6dfbd9fb8e5b88f, 0xf8a95fcf88747d94, 0xb94470938fa89bcf,
    0x8a08f0f8bf0f156b, 0xcdb02555653131b6, 0x993fe2c6d07b7fac, 0xe45c10c42a2b3b06, 0xaa242499697392d3,
    0xfd87b5f28300ca0e, 0xbce5086492111aeb, 0x8cbccc096f5088cc, 0xd1b71758e219652c, 0x9c40000000000000,
    0xe8d4a51000000000, 0xad78ebc5ac620000, 0x813f3978f8940984, 0xc097ce7bc90715b3, 0x8f7e32ce7bea5c70,
    0xd5d238a4abe98068, 0x9f4f2726179a2245, 0xed63a231d4c4fb27, 0xb0de65388cc8ada8, 0x83c7088e1aab65db,
    0xc45d1df942711d9a, 0x924d692ca61be758, 0xda01ee641a708dea, 0xa26da3999aef774a, 0xf209787bb47d6b85,
    0xb454e4a179dd1877, 0x865b86925b9bc5c2, 0xc83553c5c8965d3d, 0x952ab45cfa97a0b3, 0xde469fbd99a05fe3,
    0xa59bc234db398c25, 0xf6c69a72a3989f5c, 0xb7dcbf5354e9bece, 0x88fcf317f22241e2, 0xcc20ce9bd35c78a5,
    0x98165af37b2153df, 0xe2a0b5dc971f303a, 0xa8d9d1535ce3b396, 0xfb9b7cd9a4a7443c, 0xbb764c4ca7a44410,
    0x8bab8eefb6409c1a, 0xd01fef10a657842c, 0x9b10a4e5e9913129, 0xe7109bfba19c0c9d, 0xac2820d9623bf429,
    0x80444b5e7aa7cf85, 0xbf21e44003acdd2d, 0x8e679c2f5e44ff8f, 0xd433179d9c8cb841, 0x9e19db92b4e31ba9,
    0xeb96bf6ebadf77d9, 0xaf87023b9bf0ee6b,
];

/// A product with a scaled number must have an exponent in this range, so that its integral part fits in 32 bits.
const EXPONENTS: std::ops::RangeInclusive<i32> = -60..=-32;

/// The exponent of the last bit of a power in [`POWERS`].
fn binary_exponent(power: i32) -> i32 {
    /// The logarithm of 10 to the base 2, times 2^16.
    const LOG: i32 = 217_706;
    ((power * LOG) >> 16) - 63
}

/// Finds the power of ten that scales a number with this binary exponent. Returns its index and the resulting exponent.
fn scale(exponent: i32) -> (usize, i32) {
    // Two powers may fit. The estimate decides as in Redis.
    let estimate = (f64::from(-(exponent + 87)) * std::f64::consts::LOG10_2) as i32;
    let mut at = (estimate - FIRST) / STEP;
    loop {
        let scaled = exponent + binary_exponent(FIRST + STEP * at) + 64;
        match scaled {
            _ if scaled < *EXPONENTS.start() => at += 1,
            _ if scaled > *EXPONENTS.end() => at -= 1,
            _ => return (at as usize, scaled),
        }
    }
}

/// Returns the digits of a positive, finite double, and the power of ten that belongs to the last digit.
pub(super) fn digits(value: f64) -> (String, i32) {
    const HIDDEN: u64 = 1 << 52;
    let (fraction, biased) = (value.to_bits() & (HIDDEN - 1), (value.to_bits() >> 52) as i32);
    let (mantissa, exponent) = if biased == 0 { (fraction, -1074) } else { (fraction | HIDDEN, biased - 1075) };

    // Every number between the two bounds parses to this double. All three get the same exponent.
    let shift = mantissa.leading_zeros();
    let middle = mantissa << shift;
    let upper = (2 * mantissa + 1) << (shift - 1);
    let lower = if mantissa == HIDDEN { (4 * mantissa - 1) << (shift - 2) } else { (2 * mantissa - 1) << (shift - 1) };
    let (at, exponent) = scale(exponent - shift as i32);
    let scaled = |number: u64| ((u128::from(number) * u128::from(POWERS[at]) + (1 << 63)) >> 64) as u64;
    // The products are off by at most one.
    let (middle, upper, lower) = (scaled(middle), scaled(upper) - 1, scaled(lower) + 1);
    let (digits, power) = generate(upper, upper - middle, upper - lower, exponent.unsigned_abs());
    (digits, power - FIRST - STEP * at as i32)
}

/// Generates digits of `upper` until the rest is within `width`, and moves the last one towards the number that is
/// `gap` below. `point` is the number of bits after the point.
fn generate(upper: u64, mut gap: u64, mut width: u64, point: u32) -> (String, i32) {
    let mut digits = String::new();
    let mut put = |digit: u64| {
        if digit > 0 || !digits.is_empty() {
            digits.push(char::from(b'0' + digit as u8));
        }
    };
    let (mut whole, mut part) = (upper >> point, upper & ((1 << point) - 1));
    let (mut power, mut unit) = (10, 10_u64.pow(10));
    let (rest, unit) = loop {
        power -= 1;
        if power >= 0 {
            unit /= 10;
            put(whole / unit);
            whole %= unit;
            let rest = (whole << point) + part;
            if rest <= width {
                break (rest, unit << point);
            }
        } else {
            (part, width, gap) = (part * 10, width * 10, gap.wrapping_mul(10));
            put(part >> point);
            part &= (1 << point) - 1;
            if part < width {
                break (part, 1 << point);
            }
        }
    };
    (nearest(digits, gap, width, rest, unit), power)
}

/// Lowers the last digit as long as this leads closer to the number.
fn nearest(mut digits: String, gap: u64, width: u64, mut rest: u64, unit: u64) -> String {
    let is_closer = |rest: u64| rest + unit < gap || gap - rest > rest + unit - gap;
    while rest < gap && width - rest >= unit && is_closer(rest) {
        rest += unit;
        let last = digits.pop().map_or(0, |digit| digit as u8);
        digits.push(char::from(last - 1));
    }
    digits
}
