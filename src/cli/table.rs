//! Formats tables: columns as wide as their content, numbers aligned to the right.

use std::fmt::Write;

pub(super) use quorate_common::metrics::process::format_size as bytes;

/// Formats a table. Each line begins with two blanks and has no trailing ones.
pub(super) fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).chain([head[column].chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let numeric = |column: usize| {
        let mut cells = rows.iter().filter_map(|row| row.get(column)).filter(|cell| *cell != "-").peekable();
        cells.peek().is_some() && cells.all(|cell| cell.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let right: Vec<bool> = (0..head.len()).map(numeric).collect();
    let mut out = String::new();
    let mut line = |cells: Vec<&str>| {
        let mut text = String::new();
        for (column, cell) in cells.into_iter().enumerate() {
            let pad = widths[column].saturating_sub(cell.chars().count());
            let (before, after) = if right[column] { (pad, 0) } else { (0, pad) };
            let _ = write!(text, "  {}{cell}{}", " ".repeat(before), " ".repeat(after));
        }
        let _ = writeln!(out, "{}", text.trim_end());
    };
    line(head.to_vec());
    rows.iter().for_each(|row| line(row.iter().map(String::as_str).collect()));
    out
}

/// `3 d 4 h`, `5 min 2 s`
pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}
