//! Numbers with units, as settings write them.

/// Parses an integer as strictly as Redis: no plus, no blanks, no leading zeros.
pub(super) fn integer(text: &str) -> Option<i64> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let canonical = digits == "0" || !digits.starts_with(['0', '+']);
    if canonical && text != "-0" { text.parse().ok() } else { None }
}

/// `10`, `10b`, `1k` (1000), `1kb` (1024), and so on up to `gb`.
pub(super) fn bytes(text: &str) -> Option<i64> {
    let unit_at = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(unit_at);
    let scale: i64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits.parse::<i64>().ok()?.checked_mul(scale)
}

/// Parses a size as settings write it, such as `8gb` or `1.5 GB`.
pub fn parse_size(text: &str) -> Option<u64> {
    u64::try_from(bytes(text).or_else(|| loose_bytes(text))?).ok()
}

/// Splits a number, which may have a fraction, from its unit, and multiplies it by what `scale` says for that.
fn scaled(text: &str, scale: impl Fn(&str) -> Option<i64>) -> Option<i64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let product = number.parse::<f64>().ok()? * scale(&unit.trim().to_ascii_lowercase())? as f64;
    (product <= i64::MAX as f64).then_some(product.round() as i64)
}

/// Like [`bytes`], and also `8 GB`, `8GiB`, `8Gi`, `1.5gb` and `1tb`.
pub(super) fn loose_bytes(text: &str) -> Option<i64> {
    scaled(text, |unit| match unit {
        // `1.000` has a different meaning in different countries.
        "" | "b" if text.contains('.') => None,
        "t" => Some(1_000_000_000_000),
        "tb" | "ti" | "tib" => Some(1 << 40),
        "ki" | "kib" | "mi" | "mib" | "gi" | "gib" => bytes(&format!("1{}b", &unit[..1])),
        unit if unit.starts_with(|c: char| c.is_ascii_digit()) => None,
        unit => bytes(&format!("1{unit}")),
    })
}

/// `250`, `250ms`, `1.5h`, `5 minutes`, `1h30m`. A bare number counts `bare` milliseconds.
pub(super) fn millis(text: &str, bare: i64) -> Option<i64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse::<i64>().ok()?.checked_mul(bare);
    }
    let (mut rest, mut sum, mut last_unit) = (text, 0_i64, i64::MAX);
    while !rest.is_empty() {
        let unit_at = rest.find(char::is_alphabetic)?;
        let end = rest[unit_at..].find(|c: char| !c.is_alphabetic()).map_or(rest.len(), |length| unit_at + length);
        // Units must descend: `1m1h` and `5s5s` are mistakes.
        let unit = time_unit(&rest[unit_at..end].to_ascii_lowercase()).filter(|unit| *unit < last_unit)?;
        sum = sum.checked_add(scaled(&rest[..unit_at], |more| more.is_empty().then_some(unit))?)?;
        (rest, last_unit) = (rest[end..].trim_start(), unit);
    }
    Some(sum)
}

fn time_unit(name: &str) -> Option<i64> {
    Some(match name {
        "ms" | "msec" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        "w" | "week" | "weeks" => 604_800_000,
        _ => return None,
    })
}
