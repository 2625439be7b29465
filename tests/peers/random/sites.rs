//! Adapts sequences to a tenant with one site, which may round a sum differently than Redis.

use super::calls::Call;
use super::rules::Compare;

/// The name of a call that reads the result of an increment.
const PROBE: &str = "value after an increment";

/// Reads each incremented value back. That is not possible inside a script or a
/// transaction, so these lose their float increments.
pub fn adapt(calls: Vec<Call>) -> Vec<Call> {
    let (mut adapted, mut in_transaction) = (Vec::new(), false);
    for call in calls {
        in_transaction = call.name == "multi" || in_transaction && !matches!(&call.name[..], "exec" | "discard");
        let hides_rounding = call.parts.iter().any(adds_float) || in_transaction && adds_float(&call);
        if !hides_rounding {
            let probe = probe(&call).filter(|_| !in_transaction);
            adapted.extend([call].into_iter().chain(probe));
        }
    }
    adapted
}

fn adds_float(call: &Call) -> bool {
    let has = |option: &[u8]| call.words.iter().any(|word| word.eq_ignore_ascii_case(option));
    match &call.name[..] {
        "incrbyfloat" | "hincrbyfloat" | "zincrby" => true,
        "zadd" => has(b"INCR"),
        "increx" => has(b"BYFLOAT"),
        _ => false,
    }
}

fn probe(call: &Call) -> Option<Call> {
    let (command, element) = match &call.name[..] {
        "incr" | "incrby" | "decr" | "decrby" | "incrbyfloat" | "increx" => ("GET", None),
        "hincrby" | "hincrbyfloat" => ("HGET", call.words.get(2)),
        "zincrby" | "zadd" if adds_float(call) => ("ZSCORE", call.words.last()),
        _ => return None,
    };
    let mut probe = Call { name: PROBE.to_owned(), ..Call::line(command, Compare::Exact) };
    probe.words.extend(call.words.get(1).into_iter().chain(element).cloned());
    Some(probe)
}

/// The first call that shows a difference in rounding. The states differ from there on.
pub fn first_rounded(calls: &[Call], [genuine, ours]: &[Vec<Vec<u8>>; 2]) -> Option<usize> {
    let number = |reply: &[u8]| str::from_utf8(reply).ok()?.lines().last()?.trim_start_matches(',').parse::<f64>().ok();
    calls.iter().zip(genuine.iter().zip(ours)).position(|(call, (genuine, ours))| {
        let is_near = |(one, two): (f64, f64)| (one - two).abs() <= 1e-9 * one.abs().max(1.0);
        call.name == PROBE && genuine != ours && number(genuine).zip(number(ours)).is_some_and(is_near)
    })
}
