//! Checks that each link between the Markdown pages leads to a file, and to a heading in it.

use std::fs;
use std::path::Path;

use crate::files::{files_in, root};

/// The lines outside blocks of code.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    page.lines().filter(move |line| {
        in_code ^= line.trim_start().starts_with("```");
        !in_code
    })
}

/// The anchor that GitHub gives a heading.
fn anchor_of(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    text.chars().filter(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_')).collect()
}

/// The targets of the links in a line, without those in inline code and those to other hosts.
fn targets(line: &str) -> impl Iterator<Item = &str> {
    let outside_code = line.split('`').step_by(2);
    let all = outside_code.flat_map(|text| text.split("](").skip(1)).filter_map(|rest| Some(rest.split_once(')')?.0));
    all.filter(|target| !target.contains(':'))
}

fn resolves(page: &Path, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if anchor.is_empty() {
        return path.exists();
    }

    let text = fs::read_to_string(path).unwrap_or_default();
    prose(&text).any(|line| line.starts_with('#') && anchor_of(line) == anchor)
}

#[test]
fn links_between_pages_resolve() {
    let readme = root().join("README.md");
    assert_eq!(Vec::from_iter(targets("[`a`](one.md), `[b](code)` and [c](#two)")), ["one.md", "#two"]);
    assert!(!resolves(&readme, "missing.md") && !resolves(&readme, "#missing"));

    let pages = files_in(root(), ".md");
    assert!(pages.contains(&readme));

    let mut broken = Vec::new();
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        for target in prose(&text).flat_map(targets).filter(|target| !resolves(&page, target)) {
            broken.push(format!("{}: {target}", page.display()));
        }
    }
    assert!(broken.is_empty(), "these links lead nowhere:\n{}", broken.join("\n"));
}
