//! Hides secrets in the arguments of commands, as Redis does. Rows name these functions in `Meta::redact`.

use bytes::Bytes;
use quorate_common::config::Settings;

fn hide(line: &[Bytes], secrets: impl Iterator<Item = usize>) -> Vec<Bytes> {
    let mut shown = line.to_vec();
    for at in secrets {
        shown[at] = Bytes::from_static(b"(redacted)");
    }
    shown
}

pub(super) fn all_from<const FIRST: usize>(line: &[Bytes]) -> Vec<Bytes> {
    hide(line, FIRST..line.len())
}

/// Hides the two arguments after AUTH, even if the name or the password is missing.
pub(super) fn hello(line: &[Bytes]) -> Vec<Bytes> {
    let auth = line.iter().skip(2).position(|word| word.eq_ignore_ascii_case(b"auth"));
    hide(line, auth.map_or(0..0, |at| at + 3..line.len().min(at + 5)))
}

pub(super) fn config_set(line: &[Bytes]) -> Vec<Bytes> {
    let names = (2..line.len().saturating_sub(1)).step_by(2);
    hide(line, names.filter(|at| Settings::is_sensitive(&line[*at])).map(|at| at + 1))
}
