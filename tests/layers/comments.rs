//! Checks the width of comments, which the stable `rustfmt` leaves alone.

use std::fs;

use crate::files::{files_in, root};

/// The `max_width` of `rustfmt.toml`.
const MAX_WIDTH: usize = 120;

fn is_too_wide(line: &str) -> bool {
    let Some(comment) = line.trim_start().strip_prefix("//") else { return false };
    // Markdown cannot wrap the row of a table.
    let is_table_row = comment.trim_start_matches(['/', '!', ' ']).starts_with('|');

    !is_table_row && line.chars().count() > MAX_WIDTH
}

#[test]
fn comments_are_no_wider_than_code() {
    assert!(is_too_wide(&format!("    /// {}", "word ".repeat(23))));

    let files = files_in(root(), ".rs");
    assert!(files.contains(&root().join("src/main.rs")));

    let mut wide_lines = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        for (at, _) in text.lines().enumerate().filter(|(_, line)| is_too_wide(line)) {
            wide_lines.push(format!("{}:{}", file.display(), at + 1));
        }
    }
    assert!(wide_lines.is_empty(), "wrap these comments at {MAX_WIDTH} columns:\n{}", wide_lines.join("\n"));
}
