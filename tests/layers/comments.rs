//! Checks the width of comments, which the stable `rustfmt` leaves alone.

use std::fs;
use std::path::{Path, PathBuf};

/// The `max_width` of `rustfmt.toml`.
const MAX_WIDTH: usize = 120;

fn rust_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        let is_generated = name.starts_with('.') || name == "target" || name == "node_modules";

        if path.is_dir() && !is_generated {
            rust_files(&path, files);
        } else if name.ends_with(".rs") {
            files.push(path);
        }
    }
}

fn is_too_wide(line: &str) -> bool {
    let Some(comment) = line.trim_start().strip_prefix("//") else { return false };
    // Markdown cannot wrap the row of a table.
    let is_table_row = comment.trim_start_matches(['/', '!', ' ']).starts_with('|');

    !is_table_row && line.chars().count() > MAX_WIDTH
}

#[test]
fn comments_are_no_wider_than_code() {
    assert!(is_too_wide(&format!("    /// {}", "word ".repeat(23))));

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut files = Vec::new();
    rust_files(root, &mut files);
    assert!(files.contains(&root.join("src/main.rs")));

    let mut wide_lines = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        for (at, _) in text.lines().enumerate().filter(|(_, line)| is_too_wide(line)) {
            wide_lines.push(format!("{}:{}", file.display(), at + 1));
        }
    }
    assert!(wide_lines.is_empty(), "wrap these comments at {MAX_WIDTH} columns:\n{}", wide_lines.join("\n"));
}
