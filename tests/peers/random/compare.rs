//! Compares two replies.

use quorate_testkit::resp::{Value, decode, reply_length};

use super::rules::{Compare, REPORTED_FIRST};

/// Whether two replies are equal as far as they are promised to be.
pub fn same(compare: Compare, genuine: &[u8], ours: &[u8]) -> bool {
    if genuine == ours {
        return true;
    }
    match (decode(genuine), decode(ours)) {
        // Errors here are text, so they cannot repeat arguments that are no UTF-8.
        (Ok(genuine), Ok(ours)) if genuine.error().is_some() => {
            genuine.error() == ours.error() || ours.error().is_some_and(|error| error.contains(REPORTED_FIRST))
        }
        (Ok(genuine), Ok(ours)) => ours.error().is_none() && same_value(compare, &genuine, &ours),
        _ => false,
    }
}

/// The bytes of each item of an array.
pub fn items(array: &[u8]) -> Vec<&[u8]> {
    let head = array.iter().position(|byte| *byte == b'\n').map_or(array.len(), |end| end + 1);
    let (mut rest, mut items) = (&array[head..], Vec::new());
    while let Ok(Some(length)) = reply_length(rest)
        && !rest.is_empty()
    {
        let (item, behind) = rest.split_at(length);
        items.push(item);
        rest = behind;
    }
    items
}

/// Replaces the value of a field that is an integer or null.
pub fn blank(reply: &mut Vec<u8>, field: &str) {
    let name = format!("${}\r\n{field}\r\n", field.len()).into_bytes();
    let mut at = 0;
    while let Some(found) = reply[at..].windows(name.len()).position(|bytes| bytes == name) {
        at += found + name.len();
        let end = reply[at..].iter().position(|byte| *byte == b'\r').map_or(reply.len(), |length| at + length);
        drop(reply.splice(at..end, *b"_"));
    }
}

/// Writes scores alike. Redis keeps the sign of -0 only in a skiplist, to which it may convert a value although nothing
/// changes. If it is `old`, it writes more digits than needed.
pub fn unify_scores(reply: &mut Vec<u8>, old: bool) {
    let mut lines: Vec<Vec<u8>> = reply.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
    for at in 0..lines.len() {
        let Ok(text) = std::str::from_utf8(&lines[at]) else { continue };
        let (head, digits) = text.split_at(usize::from(text.starts_with(',')));
        if let Ok(number) = digits.trim_end().parse::<f64>()
            && (number == 0.0 || old && digits.len() > 16)
        {
            // Adding 0 makes -0 positive.
            let line = format!("{head}{}\r", number + 0.0);
            if at > 0 && lines[at - 1].starts_with(b"$") {
                lines[at - 1] = format!("${}\r", line.len() - 1).into_bytes();
            }
            lines[at] = line.into_bytes();
        }
    }
    *reply = lines.join(&b'\n');
}

fn same_value(compare: Compare, genuine: &Value, ours: &Value) -> bool {
    let same_type = std::mem::discriminant(genuine) == std::mem::discriminant(ours);
    match compare {
        // Nothing compares parts that are no replies.
        Compare::Exact | Compare::Parts => false,
        Compare::Sorted(group) => same_type && sorted(genuine, group) == sorted(ours, group),
        Compare::Scan(group) => match (&genuine.items()[..], &ours.items()[..]) {
            ([one, genuine], [two, ours]) => {
                let is_complete = [one, two].iter().all(|cursor| cursor.as_int() == Some(0));
                !is_complete || sorted(genuine, group) == sorted(ours, group)
            }
            _ => false,
        },
        Compare::Shape => same_type && genuine.items().len() == ours.items().len(),
        Compare::Encoding(others) => genuine.as_text().is_some_and(|text| others.contains(&text.as_str())),
        Compare::Near(distance) => near(genuine, ours, 0, distance),
        Compare::Times => near(genuine, ours, 1_000_000_000_000, 50_000),
    }
}

fn sorted(value: &Value, group: usize) -> Vec<String> {
    let mut items: Vec<String> = match value {
        Value::Map(pairs) => pairs.iter().map(|pair| format!("{pair:?}")).collect(),
        other => other.items().chunks(group).map(|chunk| format!("{chunk:?}")).collect(),
    };
    items.sort();
    items
}

/// Whether integers from `least` on differ by at most `distance`, and all else is equal.
fn near(genuine: &Value, ours: &Value, least: i64, distance: u64) -> bool {
    let near = |one: &Value, two: &Value| near(one, two, least, distance);
    match (genuine, ours) {
        (Value::Int(one), Value::Int(two)) => {
            one == two || *one >= least && *two >= least && one.abs_diff(*two) <= distance
        }
        (Value::Array(one), Value::Array(two)) => {
            one.len() == two.len() && one.iter().zip(two).all(|(one, two)| near(one, two))
        }
        (Value::Map(one), Value::Map(two)) => {
            let pairs = |(one, two): (&(Value, Value), &(Value, Value))| one.0 == two.0 && near(&one.1, &two.1);
            one.len() == two.len() && one.iter().zip(two).all(pairs)
        }
        (one, two) => one == two,
    }
}
